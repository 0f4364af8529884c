//! The error of the SQL checks, which each driver's module declares under its own name.

/// Declares `CheckError` for a driver's error type. The calling module defines the functions `advice`
/// and `is_retryable` for that type.
macro_rules! check_error {
    ($driver_error:ty, $(#[$retryable_doc:meta])*) => {
        /// The error returned by a check. Always roll back the transaction after it.
        #[derive(Debug, thiserror::Error)]
        #[non_exhaustive]
        pub enum CheckError {
            /// The resource has seen a larger token.
            #[error(transparent)]
            Stale(#[from] crate::fenced::StaleToken),
            /// The token exceeds [`FencingToken::MAX`](crate::FencingToken::MAX). It was not sent, because
            /// storing it would make every valid token stale.
            #[error("{presented} is too large for a fencing token")]
            TooLarge {
                /// The rejected token.
                presented: crate::types::FencingToken,
            },
            /// The statement returned no row: a trigger or a rule of the table suppressed it.
            #[error("the fencing token was not recorded; check the fence table for triggers or rules")]
            NotRecorded,
            /// The statement failed.
            #[error("the fencing token could not be checked{}", advice(.0))]
            Database(#[from] $driver_error),
        }

        impl CheckError {
            /// Returns `true` if the token is stale because another client has since acquired the lock.
            #[must_use]
            pub fn is_stale(&self) -> bool {
                matches!(self, Self::Stale(_))
            }

            $(#[$retryable_doc])*
            #[must_use]
            pub fn is_retryable(&self) -> bool {
                matches!(self, Self::Database(error) if is_retryable(error))
            }
        }
    };
}

pub(super) use check_error;
