//! The pages of `docs` that are also rustdoc modules. Including a page runs its code as doctests.
//!
//! The pages link to other files by label. The first definition of a Markdown label wins, so
//! `links.md` overrides their file links with targets that work in rustdoc.

/// How to use quorumlock, task by task.
///
#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guide.md")]
#[cfg(doc)]
pub mod guide {}

/// What the locks guarantee under failures, and on which assumptions.
///
#[doc = include_str!("links.md")]
#[doc = include_str!("../../docs/guarantees.md")]
#[cfg(doc)]
pub mod guarantees {}

#[cfg(feature = "sim")]
#[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
pub mod kleppmann;
