//! Imitates a power failure at nats-server, by putting back an earlier copy of its store.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::World;

/// The messages of the stream `EVENTS`, relative to the store.
const MESSAGES: &str = "jetstream/$G/streams/EVENTS/msgs";

/// What had reached the server's disk at some time.
#[derive(Clone, Debug)]
pub struct SavedStore(PathBuf);

impl SavedStore {
    /// Copies the store of the running server to a directory with this name. No connection is closed.
    pub fn take(world: &mut World, name: &str) -> Self {
        let saved = world.path().join(name);
        world.nats.freeze().expect("freeze server");
        copy(&store(world), &saved).expect("copy store");
        world.nats.thaw().expect("thaw server");
        Self(saved)
    }

    /// Replaces the store of the stopped server.
    pub fn put_back(&self, world: &World) {
        wipe(world);
        copy(&self.0, &store(world)).expect("put the store back");
    }

    /// Replaces only the messages, as if the later state of the consumers had reached the disk.
    pub fn put_messages_back(&self, world: &World) {
        let messages = store(world).join(MESSAGES);
        std::fs::remove_dir_all(&messages).expect("remove messages");
        copy(&self.0.join(MESSAGES), &messages).expect("put the messages back");
    }

    /// Like [`Self::put_messages_back`], but the stream's later index stays, so the lost messages leave a hole.
    pub fn put_messages_back_without_index(&self, world: &World) {
        let path = store(world).join(MESSAGES).join("index.db");
        let index = std::fs::read(&path).expect("read the index");
        self.put_messages_back(world);
        std::fs::write(path, index).expect("write the index");
    }

    pub fn remove(self) {
        std::fs::remove_dir_all(self.0).expect("remove the saved store");
    }
}

/// Removes the store of the stopped server.
pub fn wipe(world: &World) {
    std::fs::remove_dir_all(store(world)).expect("remove store");
}

fn store(world: &World) -> PathBuf {
    world.path().join("nats/store")
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        let copied = if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)
        } else {
            std::fs::copy(entry.path(), &target).map(drop)
        };
        match copied {
            // A thread of the server may still have been finishing a rename when the server was frozen.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}
