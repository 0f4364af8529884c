//! Makes the `Debug` output of errors their message, because `main` and `unwrap` print that form.

use super::{
    config_error::ConfigError,
    error::{AcquireError, ConnectError, ExtendError, ReleaseError},
    options::OptionsError,
    ticket::{DetachError, ResumeError, TicketError},
};

macro_rules! debug_as_display {
    ($($error:ty),+) => {$(
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }
    )+};
}

pub(crate) use debug_as_display;

debug_as_display!(AcquireError, ConnectError, ExtendError, ReleaseError);
debug_as_display!(ConfigError, OptionsError);
debug_as_display!(DetachError, ResumeError, TicketError);
