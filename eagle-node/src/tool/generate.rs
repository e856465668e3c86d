//! `eagle-node generate WHAT`: prints a file generated from the table of directives: the annotated
//! configuration, the man page, or shell completions.
//!
//! The table and [`SUBCOMMANDS`] are described to clap only for its generators. clap does not parse
//! the command line, because flags follow Redis' grammar, in which a flag takes all arguments up to
//! the next one (`config::args`).

use clap::{Arg, ArgAction, Command, builder::PossibleValuesParser};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};

use crate::config::{
    args::SUBCOMMANDS,
    format::ValueFormat,
    sample,
    table::{ConfigField, DirectiveSpec, TABLE},
};

/// The outputs that can be generated.
pub const TARGETS: [&str; 5] = ["config", "man", "bash", "zsh", "fish"];

/// Runs the subcommand with the arguments after its name. Returns the output and the exit code.
#[must_use]
pub fn run(args: &[String]) -> (String, u8) {
    let shell = |shell| (completions(shell), 0);
    match args {
        [target] => match target.as_str() {
            "config" => (sample::annotated_config(), 0),
            "man" => (man(), 0),
            "bash" => shell(Shell::Bash),
            "zsh" => shell(Shell::Zsh),
            "fish" => shell(Shell::Fish),
            "-h" | "--help" => (usage(), 0),
            _ => (usage(), 2),
        },
        _ => (usage(), 2),
    }
}

fn usage() -> String {
    format!("Usage: eagle-node generate {}\n", TARGETS.join("|"))
}

fn completions(shell: Shell) -> String {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut command(), "eagle-node", &mut text);
    String::from_utf8(text).expect("completions are text")
}

/// The command line, as far as clap can describe it.
fn command() -> Command {
    let mut command = Command::new("eagle-node")
        .version(crate::VERSION)
        .about("Redis-compatible key-value server, one shard a core")
        .disable_help_subcommand(true)
        .arg(
            Arg::new("FILE")
                .help("Configuration in the grammar of redis.conf; - reads it from standard input")
                .value_hint(clap::ValueHint::FilePath),
        )
        .args(flags());
    for info in SUBCOMMANDS {
        let mut subcommand =
            Command::new(info.name).about(info.description).disable_help_flag(true);
        subcommand = match info.name {
            "generate" => subcommand.arg(Arg::new("WHAT").value_parser(TARGETS)),
            "snapshot" => subcommand
                .arg(Arg::new("WHAT").value_parser(["verify", "info", "indexes"]))
                .arg(json())
                .arg(snapshot()),
            "backup" => subcommand
                .arg(
                    Arg::new("WHAT")
                        .value_parser(["list", "find", "verify", "restore", "transfer"]),
                )
                .arg(Arg::new("URL").help("The backup-url")),
            "upgrade" => subcommand
                .arg(Arg::new("WHAT").value_parser(["status", "finalize", "formats"]))
                .args(flags()),
            "check" => subcommand.arg(directory()).arg(json()),
            "doctor" => subcommand.arg(json()).args(flags()),
            _ => subcommand.args(flags()),
        };
        command = command.subcommand(subcommand);
    }
    command
}

fn json() -> Arg {
    Arg::new("json").long("json").help("Print JSON").action(ArgAction::SetTrue)
}

fn directory() -> Arg {
    Arg::new("dir")
        .long("dir")
        .value_name("dir")
        .help("The directory of the pools")
        .value_hint(clap::ValueHint::DirPath)
}

fn snapshot() -> Arg {
    Arg::new("SNAPSHOT").help("The file").value_hint(clap::ValueHint::FilePath)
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
    for info in SUBCOMMANDS {
        page.control("br", []);
        page.text([
            bold(format!("eagle-node {}", info.name)),
            roman(format!(" {}", info.arguments)),
        ]);
    }
    page.control("SH", ["COMMANDS"]);
    page.text([roman(
        "Without a command it serves clients. SIGTERM or SIGINT stops it in an orderly way. \
         SIGINT during that shutdown stops it at once. FILE is a configuration like redis.conf. \
         Each of its directives is also an option.",
    )]);
    for info in SUBCOMMANDS {
        page.control("TP", []);
        page.text([bold(info.name)]);
        page.text([roman(info.description)]);
    }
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
         standard error then names the directive, its place, and what to do. check and doctor: 0 \
         nothing to do, 1 damaged, or something to change, 2 unreadable, or no start.",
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
        let (text, code) = run(&[target.to_owned()]);
        assert_eq!(code, 0, "{target}");
        text
    }

    #[test]
    fn every_output_lists_every_effective_directive() {
        // In all five outputs. An unknown argument prints the usage.
        for target in TARGETS {
            let text = generated(target).replace("\\-", "-");
            for directive in
                TABLE.iter().filter(|directive| directive.has_effect() && !directive.hidden)
            {
                assert!(text.contains(directive.name), "{target}: {}", directive.name);
            }
        }
        assert_eq!(
            run(&["nonsense".to_owned()]),
            ("Usage: eagle-node generate config|man|bash|zsh|fish\n".to_owned(), 2)
        );
        assert_eq!(run(&[]).1, 2);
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
