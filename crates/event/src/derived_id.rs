//! The form of the ids that are derived for the events of a handler.
//!
//! Such an id is a UUID of version 8 (RFC 9562, section 5.8). Its third group is fixed, which tells it from the UUIDs of
//! that version that an application makes.

/// The third group, with the hyphens around it.
const MARK: &str = "-80bd-";

/// Writes 110 bits of a hash as a UUID.
pub fn from_hash(high: u64, low: u64) -> String {
    let first = high >> 32;
    let second = (high >> 16) & 0xFFFF;
    let fourth = 0x8000 | ((low >> 48) & 0x3FFF);
    let fifth = low & 0xFFFF_FFFF_FFFF;
    format!("{first:08x}-{second:04x}{MARK}{fourth:04x}-{fifth:012x}")
}

/// Returns whether an id has the form that [`from_hash`] writes.
pub fn is_derived(event_id: &str) -> bool {
    event_id.len() == 36 && event_id.get(13..19) == Some(MARK)
}
