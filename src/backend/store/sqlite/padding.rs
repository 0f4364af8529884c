//! Gives a new table's file a random size.
//!
//! SQLite validates its page cache by the file's counts of commits, pages and free pages. A connection
//! therefore misses a truncation if the new database has the same counts when it next reads, and its
//! next write corrupts the file. Young files would often match, so each gets a random size before its
//! marker. `PRAGMA shrink_memory` would rule out a match, but in the bundled SQLite it empties the
//! cache of every connection in the process.

use sqlx::FromRow;

use super::file::Turn;

/// The file that SQLite has opened, for which a pool may have a URI, with its size and its maximum size.
const FILE_AND_SIZES: &str = "
    SELECT file, page_count * page_size, max_page_count * page_size
    FROM pragma_database_list, pragma_page_count, pragma_max_page_count, pragma_page_size
    WHERE name = 'main'";
/// Adds a row of up to `?1` bytes. Another client may still be creating the schema, whose pages must come
/// first, because a connection also keeps their numbers across a truncation.
const RANDOMIZE_SIZE: &str = concat!(
    include_str!("schema.sql"),
    "INSERT OR IGNORE INTO quorumlock_entries (version, name, data, ttl_ms, expires_ms)
    VALUES (0, x'ff01', zeroblob(abs(random() % ?1)), 0, 1 << 62)"
);
const MAX_PADDING: u32 = 1 << 20;

/// Adds the row of random size, unless the table has one.
pub(super) async fn add(turn: &mut Turn<'_>) -> sqlx::Result<()> {
    let rows = turn.fetch(|| FILE_AND_SIZES).await?;
    let row = rows.first().ok_or(sqlx::Error::RowNotFound)?;
    let (file, size, max_size) = <(Vec<u8>, u64, u64)>::from_row(row)?;

    let max_growth = max_size.min(process_file_size_limit()).saturating_sub(size);
    let limit = padding_limit(max_growth.min(free_space(&file)));
    turn.fetch(|| sqlx::query(RANDOMIZE_SIZE).bind(limit)).await.map(drop)
}

/// Leaves nearly all of a small `room` to the locks.
fn padding_limit(room: u64) -> u32 {
    u32::try_from(room / 64).unwrap_or(MAX_PADDING).clamp(1, MAX_PADDING)
}

/// Returns the bytes that are available on the disk of `file`, or `u64::MAX` if that is unknown.
#[cfg(unix)]
fn free_space(file: &[u8]) -> u64 {
    match rustix::fs::statvfs(file) {
        // A file system without a size, such as ramfs, reports no blocks.
        Ok(disk) if disk.f_blocks > 0 => disk.f_bavail.saturating_mul(disk.f_frsize),
        _ => u64::MAX,
    }
}

#[cfg(not(unix))]
fn free_space(_: &[u8]) -> u64 {
    u64::MAX
}

/// A write beyond this limit kills the process.
#[cfg(unix)]
fn process_file_size_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Fsize).current.unwrap_or(u64::MAX)
}

#[cfg(not(unix))]
fn process_file_size_limit() -> u64 {
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_leaves_room_on_a_small_disk() {
        assert_eq!(padding_limit(512 * 1_024), 8 * 1_024);
        assert_eq!(padding_limit(0), 1);
        for room in [1 << 30, u64::MAX] {
            assert_eq!(padding_limit(room), MAX_PADDING);
        }
    }
}
