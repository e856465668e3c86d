//! Parses the arguments with the clap tree, after rewriting the forms that clap cannot express:
//! directives between a subcommand's options, a final `-h`, and `--tls CA CERT KEY`.

use std::{env, path::Path};

use clap::{Arg, Args, Command, CommandFactory, Parser, ValueHint};

use super::{ToolCommand, help};
use crate::{
    config::{Config, ConfigError, StartupConfig},
    file_ops,
    topology::NodeId,
};

/// What the arguments ask for.
pub(super) enum ParsedArguments {
    Print(String),
    Serve(DirectiveArgs),
    Tool(Box<ToolCommand>),
}

#[derive(Args)]
pub(super) struct DirectiveArgs {
    /// The server's own arguments: its configuration file, then --DIRECTIVE VALUE.
    #[arg(id = "directives", value_name = "CONFIG", value_hint = ValueHint::FilePath)]
    pub(super) words: Vec<String>,
}

impl DirectiveArgs {
    /// The configuration of a server with these arguments, in the environment of this process.
    pub(super) fn load(&self) -> Result<StartupConfig, ConfigError> {
        let variables = env::vars_os()
            .map(|(name, value)| (name.display().to_string(), value.display().to_string()));
        Config::from_args(&self.words, &variables.collect::<Vec<_>>())
    }
}

pub(super) fn takes_directives(command: &Command) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == "directives")
}

pub(super) fn parse(words: &[String]) -> Result<ParsedArguments, clap::Error> {
    let mut root = ToolCommand::command();
    root.build();
    let (mut command, mut depth) = (&root, 0);
    for word in words {
        // A global flag may precede the name of the action.
        let global = find_option(command, word).filter(|option| option.is_global_set());
        let Some(next) = command.find_subcommand(word).or(global.and(Some(command))) else { break };
        (command, depth) = (next, depth + 1);
    }
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    // Without the name of a subcommand, `help` is about the server.
    let (path, rest) = words.split_at(if words[..depth] == ["help"] { 0 } else { depth });
    let (mut options, directives) = match path {
        [] => (Vec::new(), rest.to_vec()),
        _ if takes_directives(command) => separate_directives(command, rest),
        _ => (expand_tls_files(rest), Vec::new()),
    };
    // A configuration file of such a name comes first.
    match directives.first().copied().filter(|word| !names_file(word)) {
        Some("-v" | "--version" | "version") => return Ok(ParsedArguments::Print(help::version())),
        Some("--help" | "help") => return Ok(ParsedArguments::Print(help::full())),
        Some("-h") => return Ok(ParsedArguments::Print(help::summary())),
        _ if path.is_empty() => {
            let words = directives.into_iter().map(str::to_owned).collect();
            return Ok(ParsedArguments::Serve(DirectiveArgs { words }));
        }
        _ => {}
    }
    // As in redis-cli, a final `-h` asks for help, unless it is the value of an option.
    let is_value =
        |before| find_option(command, before).is_some_and(Arg::is_allow_hyphen_values_set);
    if let [before @ .., last @ "-h"] = &mut options[..]
        && rest.ends_with(&["-h"])
        && !before.last().copied().is_some_and(is_value)
    {
        *last = "--help";
    }
    options.extend((!directives.is_empty()).then_some("--"));
    match ToolCommand::try_parse_from([path, &options, &directives].concat()) {
        Err(help) if !help.use_stderr() => Ok(ParsedArguments::Print(help.to_string())),
        parsed => Ok(ParsedArguments::Tool(Box::new(parsed?))),
    }
}

/// Splits the words into the command's own options with their values, and all others.
fn separate_directives<'w>(command: &Command, words: &[&'w str]) -> (Vec<&'w str>, Vec<&'w str>) {
    let (mut options, mut directives, mut rest) = (Vec::new(), Vec::new(), words);
    while let [word, following @ ..] = rest {
        let (name, is_bare) = (word.split('=').next().unwrap_or(word), !word.contains(['=', ' ']));
        let option = find_option(command, name).filter(|_| !defines_user(command, rest));
        let takes_next = following.first().is_some_and(|next| match option {
            Some(option) if next.starts_with("--") => option.is_allow_hyphen_values_set(),
            Some(option) => option.get_action().takes_values(),
            // A password may look like a short option. Only `--save` needs no value.
            None => word.starts_with("--") && *word != "--save" && !next.starts_with("--"),
        });
        let taken;
        (taken, rest) = rest.split_at(1 + usize::from(is_bare && takes_next));
        if option.is_some() { &mut options } else { &mut directives }.extend(taken);
    }
    (options, directives)
}

fn find_option<'c>(command: &'c Command, word: &str) -> Option<&'c Arg> {
    command.get_arguments().find(|arg| match word.strip_prefix("--") {
        Some(long) => arg.get_long_and_visible_aliases().is_some_and(|all| all.contains(&long)),
        None => arg.get_short().is_some_and(|short| word == format!("-{short}")),
    })
}

/// `--user NAME` is a login, but with ACL rules after the name it is the server's directive.
fn defines_user(command: &Command, words: &[&str]) -> bool {
    let rule = match words {
        ["--user", _, rule, ..] => rule,
        [flag, rule, ..] if flag.starts_with("--user=") => rule,
        _ => return false,
    };
    !rule.starts_with("--")
        && find_option(command, rule).is_none()
        && !names_file(rule)
        && rule.parse::<NodeId>().is_err()
}

/// Whether an argument is the name of a file. Any other word may be an invalid path.
pub(super) fn names_file(word: &str) -> bool {
    matches!(file_ops::is_file(Path::new(word)), Ok(true))
}

/// `backup restore` takes `--tls CA CERT KEY` as a short form.
fn expand_tls_files<'w>(words: &[&'w str]) -> Vec<&'w str> {
    match words.split_at(words.iter().position(|word| *word == "--tls").unwrap_or(0)) {
        (before, ["--tls", ca, cert, key, after @ ..])
            if ![ca, cert, key].iter().any(|file| file.starts_with('-')) =>
        {
            [before, &["--cacert", ca, "--cert", cert, "--key", key], after].concat()
        }
        _ => words.to_vec(),
    }
}
