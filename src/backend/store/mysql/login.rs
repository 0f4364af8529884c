//! Explains logins that only work while the server has them cached.
//!
//! MySQL's default authentication sends the password itself whenever the server's cache lacks the
//! account, as after a restart. Without TLS, that needs RSA, which sqlx only has with a feature.

use sqlx::MySqlConnection;

use super::{sql, text};

/// The start of sqlx's error.
pub(super) const RSA_IS_DISABLED: &str = "RSA auth backend disabled";
pub(super) const REMEDY: &str = "connect with TLS, as with ssl-mode=REQUIRED, or build the \
    application with sqlx's feature mysql-rsa, which the CLI lacks";

/// Returns a warning if this login needs RSA once the server's cache is emptied.
pub(super) async fn warning(connection: &mut MySqlConnection) -> sqlx::Result<Option<String>> {
    match needs_rsa(connection).await {
        // A proxy may not know these statements.
        Ok(false) | Err(sqlx::Error::Database(_) | sqlx::Error::RowNotFound) => Ok(None),
        Ok(true) => Ok(Some(format!(
            "without TLS, this account's login fails after the server's next restart or FLUSH PRIVILEGES; {REMEDY}"
        ))),
        Err(error) => Err(error),
    }
}

async fn needs_rsa(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    let (_name, cipher): (Vec<u8>, Vec<u8>) = text::fetch_one(connection, sql::CIPHER).await?;
    if !cipher.is_empty() {
        return Ok(false);
    }
    let (account,): (Vec<u8>,) = text::fetch_one(connection, sql::ACCOUNT).await?;
    Ok(has_cached_password(&String::from_utf8_lossy(&account)))
}

/// An account without a password has no `AS` clause.
fn has_cached_password(account: &str) -> bool {
    account.contains("IDENTIFIED WITH 'caching_sha2_password' AS ")
}

#[cfg(test)]
mod tests {
    use super::has_cached_password;

    #[test]
    fn only_a_password_of_the_default_plugin_is_cached() {
        for (clause, expected) in [
            ("IDENTIFIED WITH 'caching_sha2_password' AS <secret> REQUIRE NONE", true),
            ("IDENTIFIED WITH 'caching_sha2_password' REQUIRE NONE", false),
            ("IDENTIFIED WITH 'mysql_native_password' AS '<secret>'", false),
            ("IDENTIFIED BY PASSWORD '*00'", false),
        ] {
            assert_eq!(has_cached_password(&format!("CREATE USER `a`@`%` {clause}")), expected);
        }
    }
}
