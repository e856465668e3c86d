//! The commands of Redis 8.8, Valkey 9.1 and their modules that EagleDB lacks.
//!
//! A rule may name them, so that users can be moved here unchanged. Such a rule is kept and saved,
//! and has no effect. Any other unknown name stays an error: a mistyped rule that denies a command
//! would otherwise leave it allowed.

/// The prefixes of command families that are missing as a whole.
const FAMILIES: &str = "_ft. timeseries.";

const COMMANDS: &str = "\
    cluster|flushslot module|load module|loadex module|unload script|debug sflush trimslots \
    bf.load \
    ft._aliasaddifnx ft._aliasdelifx ft._alterifnx ft._debug ft._dropifx ft._dropindexifx ft.add \
    ft.config|help ft.cursor|gc ft.cursor|profile ft.del ft.drop ft.get ft.mget ft.synadd \
    search.clusterinfo search.clusterrefresh search.clusterset";

/// Whether the name in a rule, without its sign, is a missing command.
pub(super) fn is_unavailable(name: &[u8]) -> bool {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    // The name is written to the ACL file, so it must be one plain word.
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-|".contains(&byte));
    COMMANDS.split(' ').any(|known| known == name)
        || is_plain && FAMILIES.split(' ').any(|prefix| name.starts_with(prefix))
}
