//! Percent-encoding for header values, subject tokens and path segments.

use percent_encoding::percent_encode_byte;

/// Appends a header value, percent-encoded as the CloudEvents protocol bindings specify: the double quote, the percent
/// sign and everything outside U+0021 to U+007E.
pub fn percent_encode_into(text: &str, out: &mut String) {
    escape(text, |byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'%', out);
}

/// Appends `text`, writing each byte that does not satisfy `is_plain` as `%XX`. `is_plain` must accept only ASCII.
pub fn escape(text: &str, is_plain: impl Fn(u8) -> bool, out: &mut String) {
    // This runs about ten times per event, and most values need no escaping. Unlike the scan in
    // `utf8_percent_encode`, this check is vectorized.
    if all_bytes(text, &is_plain) {
        return out.push_str(text);
    }
    for byte in text.bytes() {
        if is_plain(byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(percent_encode_byte(byte));
        }
    }
}

/// Returns whether all bytes of a short string satisfy `predicate`. It does not short-circuit, so that the compiler can
/// vectorize the loop.
pub fn all_bytes(text: &str, predicate: impl Fn(u8) -> bool) -> bool {
    text.bytes().fold(true, |all, byte| all & predicate(byte))
}
