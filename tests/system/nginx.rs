//! nginx as a TLS proxy, with the configuration that the manual shows.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use rustix::process::Signal;

use crate::http::combined_output;

/// The name in the certificate.
pub(crate) const NAME: &str = "events.example.com";

/// Stops nginx on drop. `SIGTERM` makes the master process stop its workers too.
pub(crate) struct Nginx {
    pub(crate) port: u16,
    pub(crate) certificate: String,
    process: Process,
}

impl Nginx {
    /// Starts a proxy on loopback for the Unix socket `socket`, which is in `dir`. It may not be listening yet.
    pub(crate) fn start(dir: &Path, socket: &str) -> Self {
        // nginx's workers run as another user.
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o711)).expect("set permissions");
        let path_of = |name: &str| dir.join(name).display().to_string();
        let certificate = path_of("events.crt");
        let key = path_of("events.key");
        let names = [format!("/CN={NAME}"), format!("subjectAltName=DNS:{NAME}")];
        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
        openssl.args(["-subj", &names[0], "-addext", &names[1], "-out", &certificate, "-keyout", &key]);
        let output = openssl.stdin(Stdio::null()).output().expect("openssl");
        assert!(output.status.success(), "{}", combined_output(&output));

        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/http.md"))
            .expect("docs/reference/http.md");
        let server =
            page.split("```nginx\n").nth(1).and_then(|rest| rest.split("\n```").next()).expect("a block for nginx");
        let port = unused_port().expect("free port");
        let mut server = server.to_owned();
        for (documented, local) in [
            ("listen 443", format!("listen 127.0.0.1:{port}")),
            ("/run/outboxd/http.sock", socket.to_owned()),
            ("/etc/nginx/events.crt", certificate.clone()),
            ("/etc/nginx/events.key", key),
        ] {
            assert!(server.contains(documented), "{documented}");
            server = server.replace(documented, &local);
        }
        let temp_paths: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {};", path_of(kind)))
            .concat();
        let config = format!(
            "daemon off; pid {}; error_log stderr; events {{}} http {{ access_log off; {temp_paths} {server} }}",
            path_of("nginx.pid")
        );
        std::fs::write(path_of("nginx.conf"), config).expect("write file");
        let process =
            Process::spawn(Command::new("nginx").args(["-c", &path_of("nginx.conf")]), "nginx").expect("nginx");
        Self { port, certificate, process }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.process.signal(Signal::TERM).and_then(|()| self.process.wait(Duration::from_secs(10)));
    }
}
