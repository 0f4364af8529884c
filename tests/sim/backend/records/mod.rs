//! Job records on the nodes.

mod copying;
