//! Tables, JSON, diagnostics and help pages.

pub(crate) mod failure;
pub(crate) mod show;
pub(crate) mod verbose;
pub(crate) mod pages;
