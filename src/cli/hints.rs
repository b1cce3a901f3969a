//! Remembers which tenant the command line addresses, so that the commands which its messages suggest can name it.

use std::sync::OnceLock;

use outboxd_core::tenants::advice;

/// The tenant that this process addresses, or `None` for all of them. Not set if there are no tenants.
static ADDRESSED: OnceLock<Option<String>> = OnceLock::new();

/// Records which tenant the command line addresses.
pub(super) fn address(tenant: Option<&str>) {
    ADDRESSED.get_or_init(|| tenant.map(str::to_owned));
}

/// Applies [`for_tenant`] with the tenant that the command line addresses.
pub(super) fn complete(text: &str) -> String {
    ADDRESSED.get().map_or_else(|| text.to_owned(), |tenant| for_tenant(text, tenant.as_deref()))
}

/// Adds the tenant to the commands in `text` or, without one, a placeholder where it is needed.
pub(super) fn for_tenant(text: &str, tenant: Option<&str>) -> String {
    tenant.map_or_else(|| advice::for_any_tenant(text), |name| advice::for_tenant(text, name))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn listed_commands_exist() {
        let root = crate::cli::Cli::command();
        for command in advice::FOR_ALL_TENANTS.iter().chain(advice::FOR_ONE_TENANT) {
            assert!(
                command.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name)).is_some(),
                "{command}"
            );
        }
    }
}
