//! A private network for the current thread, and for the threads and processes that it starts.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// A network namespace with only a loopback interface. The thread returns to its previous one on drop.
pub(crate) struct NetworkNamespace {
    previous: File,
}

impl NetworkNamespace {
    pub(crate) fn enter() -> Self {
        let previous = File::open("/proc/thread-self/ns/net").expect("the current namespace");
        // Calling unshare(2) needs unsafe code, so a child creates the namespace. It exits when its input is closed.
        let mut child = Command::new("unshare")
            .args(["--net", "sh", "-c", "ip link set lo up && echo ready && cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare is installed");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("the child's output");
        let namespace = File::open(format!("/proc/{}/ns/net", child.id()));
        child.wait().expect("the child exits");
        assert_eq!(line, "ready\n", "creating a network namespace needs root and ip; see .ci/run");
        switch_to(&namespace.expect("the child's namespace"));
        Self { previous }
    }
}

impl Drop for NetworkNamespace {
    fn drop(&mut self) {
        switch_to(&self.previous);
    }
}

fn switch_to(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("setns succeeds");
}
