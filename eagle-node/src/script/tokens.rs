//! A Lua tokenizer that skips comments.

/// Lua counts it as whitespace, but Rust does not.
const VERTICAL_TAB: u8 = 0x0b;

/// The maximum tokens read from a script. The full token list of a long script would take far more
/// memory than its source.
pub const TOKENS_MAX: usize = 1 << 14;

/// A Lua token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LuaToken<'t> {
    /// A name or a keyword.
    Name(&'t str),
    /// A string literal without its quotes. Escapes are not decoded.
    Str(&'t [u8]),
    /// A number.
    Number(&'t str),
    /// Any other punctuation. `..` becomes `+`, `...` becomes `@`, and two-character comparisons
    /// become `<`.
    Punct(u8),
}

/// Tokenizes a script, up to [`TOKENS_MAX`] tokens.
#[must_use]
pub fn tokens(source: &[u8]) -> Vec<LuaToken<'_>> {
    // The `#!` line is not Lua.
    let line = source.iter().position(|byte| *byte == b'\n').unwrap_or(source.len());
    let (mut rest, mut tokens) =
        (if source.starts_with(b"#!") { &source[line..] } else { source }, Vec::new());
    while let Some(first) = rest.first().filter(|_| tokens.len() < TOKENS_MAX) {
        let (token, len) = match first {
            _ if first.is_ascii_whitespace() || *first == VERTICAL_TAB => (None, 1),
            _ if rest.starts_with(b"--") => {
                let comment = &rest[2..];
                let end = comment.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
                let end = end.unwrap_or(comment.len());
                (None, 2 + long_string(comment).map_or(end, |(_, len)| len))
            }
            b'\'' | b'"' => {
                let (text, len) = quoted_string(rest);
                (Some(LuaToken::Str(text)), len)
            }
            b'[' if long_string(rest).is_some() => {
                long_string(rest).map_or((None, 1), |(text, len)| (Some(LuaToken::Str(text)), len))
            }
            b'0'..=b'9' => {
                let len = len_of(rest, |byte| byte.is_ascii_alphanumeric() || byte == b'.');
                (Some(LuaToken::Number(text(&rest[..len]))), len)
            }
            b'a'..=b'z' | b'A'..=b'Z' | b'_' => {
                let len = len_of(rest, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
                (Some(LuaToken::Name(text(&rest[..len]))), len)
            }
            _ if rest.starts_with(b"...") => (Some(LuaToken::Punct(b'@')), 3),
            _ if rest.starts_with(b"..") => (Some(LuaToken::Punct(b'+')), 2),
            b'=' | b'~' | b'<' | b'>' if rest.get(1) == Some(&b'=') => {
                (Some(LuaToken::Punct(b'<')), 2)
            }
            sign => (Some(LuaToken::Punct(*sign)), 1),
        };
        tokens.extend(token);
        rest = &rest[len.min(rest.len())..];
    }
    tokens
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap_or_default()
}

fn len_of(rest: &[u8], is_part: impl Fn(u8) -> bool) -> usize {
    rest.iter().take_while(|byte| is_part(**byte)).count()
}

/// Reads a quoted string. Returns its contents, and its length including the quotes.
fn quoted_string(rest: &[u8]) -> (&[u8], usize) {
    let mut end = 1;
    while end < rest.len() && rest[end] != rest[0] {
        end += if rest[end] == b'\\' { 2 } else { 1 };
    }
    (&rest[1..end.min(rest.len())], end + 1)
}

/// Reads a long string, `[==[ ... ]==]`. Returns its contents, and its length including the
/// brackets.
fn long_string(rest: &[u8]) -> Option<(&[u8], usize)> {
    let level = len_of(rest.strip_prefix(b"[")?, |byte| byte == b'=');
    let begin = level + 2;
    if rest.get(begin - 1) != Some(&b'[') {
        return None;
    }
    let close = [&b"]"[..], &vec![b'='; level], b"]"].concat();
    let end = rest[begin..].windows(close.len()).position(|window| window == close);
    let end = end.map_or(rest.len(), |at| begin + at);
    Some((&rest[begin..end], end + close.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_strings_are_distinguished() {
        // Covers all kinds, nested in each other, and an unterminated string.
        let source =
            b"#!lua name=a\nx\x0b= 'a--b' -- 'c'\r--[[ y\n]] z[==[ ]] ]==] .. \"q\\\"r\" == 1.5 'open";
        let expected = [
            LuaToken::Name("x"),
            LuaToken::Punct(b'='),
            LuaToken::Str(b"a--b"),
            LuaToken::Name("z"),
            LuaToken::Str(b" ]] "),
            LuaToken::Punct(b'+'),
            LuaToken::Str(b"q\\\"r"),
            LuaToken::Punct(b'<'),
            LuaToken::Number("1.5"),
            LuaToken::Str(b"open"),
        ];
        assert_eq!(tokens(source), expected);
    }
}
