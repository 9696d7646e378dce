//! Adds the node's data folder to the commands that `potluck node` advises, so that they can be pasted.
//!
//! Much of that advice comes from libraries or from the running node, which do not know how the user has named the
//! node. So it is completed just before it is printed. It must follow two conventions: a command stands in single
//! quotes, and one for another node is followed by "there" or by "on", as in "on the founder".

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::ArgMatches;
use potluck_node::identity;
use potluck_node::store::segments::disk::STORE_FOLDER;
use potluck_proto::human::shell_word;

use crate::system::node::default_data_dir;

/// The node that this process acts on. It is unset unless the process runs a `potluck node` command.
static SELECTED_NODE: OnceLock<SelectedNode> = OnceLock::new();

struct SelectedNode {
    /// The data folder, as one word for a shell.
    folder_word: String,
    /// Whether commands find this node without `--data`.
    is_default: bool,
    /// Whether advice for the founder applies to this node.
    is_founder: bool,
}

/// Remembers the node that the program's `arguments` select, if they are those of a `potluck node` command.
pub(crate) fn select_node(arguments: &ArgMatches) {
    let Some(folder) = data_folder(arguments) else { return };
    // `POTLUCK_DATA` is no default here, because it may have been set for this one command.
    SELECTED_NODE.get_or_init(|| SelectedNode::new(&folder, default_data_dir().as_deref()));
}

/// Completes the commands in `text` for the selected node.
pub(super) fn complete(text: &str) -> Cow<'_, str> {
    match SELECTED_NODE.get() {
        Some(node) => node.complete(text).into(),
        None => text.into(),
    }
}

/// Returns the absolute path of the data folder that the innermost subcommand of `node` names.
fn data_folder(arguments: &ArgMatches) -> Option<PathBuf> {
    let mut command = arguments.subcommand_matches("node")?;
    while let Some((_, subcommand)) = command.subcommand() {
        command = subcommand;
    }
    let argument = |id: &str| std::path::absolute(command.try_get_one::<PathBuf>(id).ok()??).ok();
    if let Some(data) = argument("data") {
        return Some(data);
    }
    // The commands for a stopped node also accept the store's folder.
    let mut path = argument("path")?;
    if path.ends_with(STORE_FOLDER) && !path.join(STORE_FOLDER).is_dir() {
        path.pop();
    }
    Some(path)
}

impl SelectedNode {
    fn new(folder: &Path, default_folder: Option<&Path>) -> Self {
        Self {
            folder_word: shell_word(folder),
            is_default: default_folder == Some(folder),
            is_founder: identity::has_cluster_key(folder) || identity::is_key_locked(folder),
        }
    }

    fn complete(&self, text: &str) -> String {
        let mut completed = String::new();
        let mut rest = text;
        while let Some(start) = rest.find("'potluck ")
            && let Some((command, after)) = rest[start + 1..].split_once('\'')
        {
            completed += &rest[..=start];
            completed += command;
            if !self.is_for_another_node(after) {
                completed += &self.missing_arguments(command).unwrap_or_default();
            }
            completed.push('\'');
            rest = after;
        }
        completed + rest
    }

    /// Judges by the text `after` a command.
    fn is_for_another_node(&self, after: &str) -> bool {
        if after.starts_with(" on the founder") {
            return !self.is_founder;
        }
        after.starts_with(" there") || after.starts_with(" on ")
    }

    /// Returns what must be appended to `command` for it to act on this node.
    fn missing_arguments(&self, command: &str) -> Option<String> {
        let folder = &self.folder_word;
        let words = Vec::from_iter(command.split(' '));
        match words[1..] {
            _ if words.contains(&"--data") => None,
            // A new node has no default folder.
            ["node", "init" | "join", ..] => Some(format!(" --data {folder}")),
            _ if self.is_default => None,
            // These take the folder without a flag. Advice that gives them any argument includes it.
            ["node", "fsck"] | ["node", "store", "stats"] => Some(format!(" {folder}")),
            ["node", "fsck" | "store", ..] => None,
            ["node", _, ..] | ["cluster", "status", ..] => Some(format!(" --data {folder}")),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, Subcommand};

    use super::*;
    use crate::cli::node::NodeCommand;

    fn node_in(folder: &str) -> SelectedNode {
        SelectedNode::new(Path::new(folder), Some(Path::new("/default")))
    }

    #[test]
    fn commands_for_this_node_get_its_folder_in_quotes() {
        let node = node_in("/ann's disk");
        for (advice, expected) in [
            ("see 'potluck node doctor'.", r#"see 'potluck node doctor --data "/ann's disk"'."#),
            (
                "'potluck node fsck', 'potluck join' or 'potluck node run'",
                r#"'potluck node fsck "/ann's disk"', 'potluck join' or 'potluck node run --data "/ann's disk"'"#,
            ),
        ] {
            assert_eq!(node.complete(advice), expected);
        }
        assert!(!node_in("/$(reboot)").complete("'potluck node run'").contains('$'));
    }

    #[test]
    fn commands_that_are_complete_or_for_another_node_stay() {
        let for_founder = "run 'potluck node lost 1a2b' on the founder";
        for advice in [
            "'potluck node fsck --repair /nas'",
            "'potluck node status --data /nas'",
            "'potluck node doctor' there says how",
            "'potluck node meet ADDRESS' on any other machine",
            "an unfinished 'potluck node run",
            for_founder,
        ] {
            assert_eq!(node_in("/nas").complete(advice), advice);
        }
        let founder = SelectedNode { is_founder: true, ..node_in("/nas") };
        assert_eq!(founder.complete(for_founder), "run 'potluck node lost 1a2b --data /nas' on the founder");
    }

    #[test]
    fn the_default_folder_is_named_only_to_create_a_node() {
        let completed = node_in("/default").complete("'potluck node run' or 'potluck node init'");
        assert_eq!(completed, "'potluck node run' or 'potluck node init --data /default'");
    }

    #[test]
    fn the_folder_is_found_in_each_form_of_command() {
        let program = Command::new("potluck").subcommand(NodeCommand::augment_subcommands(Command::new("node")));
        for words in
            ["run --data nas", "vaults --data nas", "vaults end 1a2b --data nas", "fsck nas", "store stats nas/store"]
        {
            let arguments =
                program.clone().try_get_matches_from(["potluck", "node"].into_iter().chain(words.split(' ')));
            assert_eq!(data_folder(&arguments.unwrap()), std::path::absolute("nas").ok(), "{words}");
        }
    }
}
