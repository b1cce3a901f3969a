//! The token of the private nats-server, which keeps the other users of the machine out.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::control::dashboard_keys::random_hex;
use outboxd_admin::dev::DevDirectory;

/// Returns the token, and writes the server's configuration, so that the token is on no command line.
///
/// The token of the last start is kept, because other programs may have been configured with it.
pub(super) fn install(directory: &DevDirectory) -> io::Result<String> {
    let previous = std::fs::read_to_string(directory.token_file()).ok();
    let token = previous.filter(|token| is_generated(token)).map_or_else(random_hex, Ok)?;
    write_private(&directory.token_file(), &token)?;
    // The default timeout of 2 s disconnects a client that is stopped in a debugger.
    write_private(&directory.server_config(), &format!("authorization {{ token: \"{token}\", timeout: 30 }}\n"))?;
    Ok(token)
}

/// An empty token, as a crash may leave it, would turn authentication off.
fn is_generated(token: &str) -> bool {
    token.len() == 64 && token.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(text.as_bytes())
}
