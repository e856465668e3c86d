//! `eagle-node generate WHAT`: prints a file generated from the clap tree and the table of
//! directives: the annotated configuration, the man page, or shell completions.

use clap::{Arg, Command, CommandFactory, ValueEnum, builder::PossibleValuesParser};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};

use super::{ToolCommand, arguments::takes_directives};
use crate::config::{
    format::ValueFormat,
    sample,
    table::{ConfigField, DirectiveSpec, TABLE},
};

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum GeneratedFile {
    Config,
    Man,
    Bash,
    Zsh,
    Fish,
}

pub(super) fn run(file: GeneratedFile) -> String {
    match file {
        GeneratedFile::Config => sample::annotated_config(),
        GeneratedFile::Man => man(),
        GeneratedFile::Bash => completions(Shell::Bash),
        GeneratedFile::Zsh => completions(Shell::Zsh),
        GeneratedFile::Fish => completions(Shell::Fish),
    }
}

fn completions(shell: Shell) -> String {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut command(), "eagle-node", &mut text);
    // For bash, clap spells the hyphen of the name in two ways, so no subcommand would match.
    String::from_utf8_lossy(&text).replace("eagle__subcmd__node", "eagle__node")
}

/// The clap tree with the server's arguments, and with a flag for each directive.
fn command() -> Command {
    let file = Arg::new("FILE")
        .help("Configuration in the grammar of redis.conf; - reads it from standard input")
        .value_hint(clap::ValueHint::FilePath);
    let version = Arg::new("version").short('v').long("version").help("Print the version");
    let version = version.action(clap::ArgAction::SetTrue);
    with_directive_flags(ToolCommand::command()).args([file, version]).args(flags())
}

fn with_directive_flags(command: Command) -> Command {
    if !takes_directives(&command) {
        return command.mut_subcommands(with_directive_flags);
    }
    let is_new = |flag: &Arg| command.get_arguments().all(|own| own.get_id() != flag.get_id());
    let flags: Vec<Arg> = flags().filter(is_new).collect();
    command.args(flags)
}

fn flags() -> impl Iterator<Item = Arg> {
    TABLE.iter().filter(|directive| directive.has_effect() && !directive.hidden).map(flag)
}

fn flag(directive: &DirectiveSpec) -> Arg {
    let when = if directive.is_mutable { "" } else { "; only at start" };
    let default = if directive.default.is_empty() { "\"\"" } else { directive.default };
    let arg = Arg::new(directive.name)
        .long(directive.name)
        .value_name(directive.format.describe())
        .help(format!("{} [default: {default}{when}]", directive.doc))
        .long_help(format!("{} [default: {default}{when}]", directive.long_doc));
    let arg = match directive.format {
        ValueFormat::Flag => arg.value_parser(["yes", "no"]).hide_possible_values(true),
        ValueFormat::Choice(names) => {
            arg.value_parser(PossibleValuesParser::new(names)).hide_possible_values(true)
        }
        _ => arg,
    };
    match directive.name {
        "dir" | "pool-dirs" => arg.value_hint(clap::ValueHint::DirPath),
        name if name.ends_with("file") || name == "unixsocket" => {
            arg.value_hint(clap::ValueHint::FilePath)
        }
        _ => arg,
    }
}

/// The man page.
fn man() -> String {
    let mut page = Roff::default();
    let mut text = Vec::new();
    let command = command();
    let man = Man::new(command)
        .title("EAGLE-NODE")
        .section("8")
        .source(format!("EagleDB {}", crate::VERSION));
    let written = [Man::render_title, Man::render_name_section, Man::render_description_section]
        .iter()
        .try_for_each(|render| render(&man, &mut text));
    written.expect("writing to memory cannot fail");
    synopsis(&mut page);
    operation_sections(&mut page);
    let mut rest = Vec::new();
    page.to_writer(&mut text).expect("writing to memory cannot fail");
    man.render_options_section(&mut rest).expect("writing to memory cannot fail");
    // Allows a line break after each choice in a list, and turns off justification.
    text.extend(b".ad l\n");
    let options = String::from_utf8(rest).expect("a page is text");
    let lines = options.split_inclusive('\n').map(|line| {
        if line.starts_with("\\fB") { line.replace('|', "|\\:") } else { line.to_owned() }
    });
    text.extend(lines.collect::<String>().into_bytes());
    let mut end = Roff::default();
    no_effect_section(&mut end);
    end.to_writer(&mut text).expect("writing to memory cannot fail");
    String::from_utf8(text).expect("a page is text")
}

fn synopsis(page: &mut Roff) {
    page.control("SH", ["SYNOPSIS"]);
    page.text([bold("eagle-node"), roman(" [FILE] [--DIRECTIVE VALUE...]... [-]")]);
    page.control("br", []).text([bold("eagle-node"), roman(" COMMAND [ARGUMENT]...")]);
    page.control("SH", ["COMMANDS"]);
    page.text([roman(
        "Without a command it serves clients. SIGTERM or SIGINT stops it in an orderly way. \
         SIGINT during that shutdown stops it at once. FILE is a configuration like redis.conf. \
         Each of its directives is also an option.",
    )]);
    let mut root = ToolCommand::command().disable_help_subcommand(true);
    root.build();
    root.get_subcommands_mut().for_each(|command| describe_command(page, command));
}

fn describe_command(page: &mut Roff, command: &mut Command) {
    let usage = command.render_usage().to_string();
    page.control("TP", []).text([bold(usage.trim_start_matches("Usage: "))]);
    for text in [command.get_about(), command.get_after_help()].into_iter().flatten() {
        page.text([roman(format!("{}.", text.to_string().trim_end_matches('.')))]);
    }
    page.control("RS", []);
    for arg in command.get_arguments().filter(|arg| arg.get_id() != "help") {
        let short = arg.get_long().and(arg.get_short()).map(|short| format!("-{short}, "));
        page.control("TP", []).text([bold(format!("{}{arg}", short.unwrap_or_default()))]);
        page.text([roman(arg.get_help().unwrap_or_default().to_string())]);
        let choices = arg.get_possible_values();
        let choices: Vec<&str> = choices.iter().map(|value| value.get_name()).collect();
        if !choices.is_empty() {
            page.text([roman(format!("({})", choices.join(", ")))]);
        }
    }
    page.control("RE", []);
    command.get_subcommands_mut().for_each(|command| describe_command(page, command));
}

fn operation_sections(page: &mut Roff) {
    page.control("SH", ["ENVIRONMENT"]);
    page.text([
        roman("Each directive is also a variable: "),
        bold("EAGLE_CONF_"),
        roman(
            " and its name in upper case, with _ for -. Variables win over the file, and flags \
             over both. ",
        ),
        bold("EAGLE_CONF_DEFAULT_"),
        roman(" sets a default, over which the file wins. "),
        bold("NOTIFY_SOCKET"),
        roman(", "),
        bold("WATCHDOG_USEC"),
        roman(" and "),
        bold("UPSTART_JOB"),
        roman(" are read if the directive supervised says so."),
    ]);
    page.control("SH", ["FILES"]);
    for (path, description) in [
        ("/etc/eagledb/eagledb.conf", "the configuration of the packaged service"),
        (
            "/var/lib/eagledb/shard-NN.pool",
            "its data: a pool for each shard. A missing shard-NN.checkpoint or shard-NN.search \
             only makes the next start slower",
        ),
    ] {
        page.control("TP", []);
        page.text([bold(path)]);
        page.text([roman(description)]);
    }
    page.control("SH", ["EXIT STATUS"]);
    page.text([roman(
        "0 after an orderly stop. 1 if the server cannot start or go on: the last line on the \
         standard error then names the directive, its place, and what to do.",
    )]);
}

fn no_effect_section(page: &mut Roff) {
    page.control("SH", ["DIRECTIVES WITHOUT EFFECT"]);
    let names = |wanted: fn(&ConfigField) -> bool| -> String {
        let specs = TABLE.iter().filter(|directive| wanted(&directive.field) && !directive.hidden);
        specs.map(|directive| directive.name).collect::<Vec<_>>().join(", ")
    };
    page.text([roman(format!(
        "Directives of Redis and Valkey that are accepted and do nothing: {}.",
        names(|field| matches!(field, ConfigField::Inert))
    ))]);
    page.control("PP", []);
    page.text([roman(format!(
        "Refused, because EagleDB has no such feature yet: {}.",
        names(|field| matches!(field, ConfigField::Unsupported(_)))
    ))]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generated(target: &str) -> String {
        run(GeneratedFile::from_str(target, false).unwrap())
    }

    #[test]
    fn every_output_lists_every_effective_directive() {
        // In all five outputs.
        for target in ["config", "man", "bash", "zsh", "fish"] {
            let text = generated(target).replace("\\-", "-");
            for directive in
                TABLE.iter().filter(|directive| directive.has_effect() && !directive.hidden)
            {
                assert!(text.contains(directive.name), "{target}: {}", directive.name);
            }
        }
    }

    #[test]
    fn choices_are_completed_and_the_page_has_its_sections() {
        // Each shell completes the values of a choice. Each standard man page section appears once.
        for shell in ["bash", "zsh", "fish"] {
            let text = generated(shell);
            assert!(
                text.contains("allkeys-lru")
                    && text.contains("everysec")
                    && text.contains("doctor"),
                "{shell}"
            );
        }
        let page = generated("man");
        for section in [
            "NAME",
            "SYNOPSIS",
            "DESCRIPTION",
            "COMMANDS",
            "ENVIRONMENT",
            "FILES",
            "EXIT STATUS",
            "OPTIONS",
        ] {
            let heads = [format!(".SH {section}\n"), format!(".SH \"{section}\"\n")];
            let count: usize = heads.iter().map(|head| page.matches(head.as_str()).count()).sum();
            assert_eq!(count, 1, "{section}: {page}");
        }
    }
}
