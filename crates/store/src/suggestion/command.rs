//! The subcommands that messages suggest, and the global options that each takes.

/// What a command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// It needs no configuration, or has its files as arguments.
    Nothing,
    /// The daemon or the configuration as a whole. It does not take `--tenant`.
    Daemon,
    /// All tenants, unless `--tenant` is given.
    AnyFiles,
    /// One file, so it needs `--tenant` if there are tenants. This includes a command that could cover all tenants, but
    /// would harm those that a message is not about.
    OneFile,
}

macro_rules! commands {
    ($($variant:ident = $name:literal, $reach:ident;)*) => {
        /// A subcommand of `outboxd`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Command {
            $($variant,)*
        }

        impl Command {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the words that follow `outboxd`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            pub(super) fn reach(self) -> Reach {
                match self {
                    $(Self::$variant => Reach::$reach,)*
                }
            }
        }
    };
}

commands! {
    AssetCreate = "asset create", OneFile;
    AssetGet = "asset get", OneFile;
    AssetUpdate = "asset update", OneFile;
    Audit = "audit", OneFile;
    CaptureAdd = "capture add", AnyFiles;
    CaptureBackfill = "capture backfill", AnyFiles;
    CaptureList = "capture list", AnyFiles;
    CaptureRefresh = "capture refresh", AnyFiles;
    CaptureRemove = "capture remove", OneFile;
    ConfigCheck = "config check", Daemon;
    ConfigDefault = "config default", Nothing;
    CopyInit = "copy init", Nothing;
    CopyMove = "copy move", OneFile;
    CopyRemove = "copy remove", OneFile;
    CopyResync = "copy resync", AnyFiles;
    CopySchema = "copy schema", Nothing;
    Dashboard = "dashboard", Daemon;
    DbBackup = "db backup", OneFile;
    DbCheck = "db check", AnyFiles;
    DbInit = "db init", AnyFiles;
    DbMigrate = "db migrate", AnyFiles;
    DbPrune = "db prune", AnyFiles;
    DbNewSource = "db new-source", OneFile;
    DbRestore = "db restore", OneFile;
    DbSchema = "db schema", Nothing;
    DbUninstall = "db uninstall", OneFile;
    Dev = "dev", Daemon;
    Doctor = "doctor", AnyFiles;
    Erase = "erase", OneFile;
    EventsDiscard = "events discard", OneFile;
    EventsList = "events list", AnyFiles;
    EventsReplay = "events replay", OneFile;
    EventsRetry = "events retry", OneFile;
    EventsShow = "events show", OneFile;
    EventsTail = "events tail", OneFile;
    Explain = "explain", Nothing;
    InboxDiscard = "inbox discard", OneFile;
    InboxList = "inbox list", OneFile;
    InboxReplay = "inbox replay", OneFile;
    InboxRetry = "inbox retry", OneFile;
    InboxShow = "inbox show", OneFile;
    Maintenance = "maintenance", AnyFiles;
    Pause = "pause", AnyFiles;
    Reload = "reload", Daemon;
    Resume = "resume", AnyFiles;
    Run = "run", Daemon;
    ServiceInstall = "service install", Daemon;
    ServiceUninstall = "service uninstall", Daemon;
    Status = "status", AnyFiles;
    Tenants = "tenants", Daemon;
    TenantsRemove = "tenants remove", Daemon;
    Token = "token", Daemon;
    Verify = "verify", AnyFiles;
    WebhookRemove = "webhook remove", OneFile;
    WebhookTest = "webhook test", Daemon;
}
