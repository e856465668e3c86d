//! Reads the shell blocks of `deploy/manual/`, and splits them into statements.

use std::{fs, path::Path};

/// A block, named by its section and by a text that no other block of that section has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockName(pub(super) &'static str, pub(super) &'static str);

/// One command, or one loop, with the comment at its end.
#[derive(Clone, Debug)]
pub(super) struct ShellStatement {
    pub(super) code: String,
    pub(super) comment: String,
}

impl ShellStatement {
    /// Whether it starts a server that runs in the foreground.
    pub(super) fn is_server(&self) -> bool {
        ["eagle-node --", "EAGLE_CONF_"].iter().any(|start| self.code.starts_with(start))
    }
}

/// The shell blocks of a section: a whole page, or `page#heading` for a part of one.
pub(super) fn blocks_of(section: &str) -> Vec<String> {
    let (page, heading) = section.split_once('#').unwrap_or((section, ""));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/manual").join(page);
    let page = fs::read_to_string(path).unwrap_or_else(|error| panic!("{section}: {error}"));
    let mut text = page.as_str();
    if !heading.is_empty() {
        let heading = format!("\n## {heading}\n");
        let (_, rest) = text.split_once(&heading).unwrap_or_else(|| panic!("no section {section}"));
        text = rest.split_once("\n## ").map_or(rest, |(text, _)| text);
    }
    let fenced = text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let shell = fenced.filter(|(language, _)| ["sh", "bash", "shell", ""].contains(language));
    shell.map(|(_, code)| code.to_owned()).collect()
}

impl BlockName {
    /// The text of the block.
    pub(super) fn text(self) -> String {
        let mut found = blocks_of(self.0);
        found.retain(|block| block.contains(self.1));
        assert_eq!(found.len(), 1, "{self:?} must name one block of the manual: {found:#?}");
        found.remove(0)
    }

    /// Its statements, in order.
    pub(super) fn statements(self) -> Vec<ShellStatement> {
        let (mut statements, mut code, mut open_loops) = (Vec::new(), String::new(), 0);
        for line in self.text().lines() {
            let (command, comment) = line.split_once(" # ").unwrap_or((line, ""));
            code.push_str(command.trim_end());
            open_loops += usize::from(code.ends_with("; do"));
            open_loops -= usize::from(command.trim() == "done");
            if open_loops > 0 || code.ends_with('\\') {
                code.push('\n');
            } else if !code.is_empty() {
                let code = std::mem::take(&mut code);
                statements.push(ShellStatement { code, comment: comment.to_owned() });
            }
        }
        assert_eq!(code, "", "{self:?} ends within a statement");
        statements
    }
}
