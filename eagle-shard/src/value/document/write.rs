//! The JSON serializer.

use super::{BYTES_MAX, Excess, Part, Token};

/// The whitespace to insert in JSON output.
#[derive(Clone, Copy, Debug, Default)]
pub struct Layout<'a> {
    /// Before each value in a container, once per level.
    pub indent: &'a [u8],
    /// After each comma and bracket.
    pub newline: &'a [u8],
    /// After each colon.
    pub space: &'a [u8],
}

/// Serializes a value, without a length limit.
#[must_use]
pub fn write(part: Part<'_>, layout: &Layout<'_>) -> Vec<u8> {
    write_within(part, layout, usize::MAX)
}

/// Serializes a value. The text is incomplete if it has more than `most` bytes.
#[must_use]
pub fn write_within(part: Part<'_>, layout: &Layout<'_>, most: usize) -> Vec<u8> {
    let mut writer = TextWriter { most, ..TextWriter::new(layout) };
    writer.part(part);
    writer.out
}

/// Writes JSON text.
#[derive(Debug)]
pub struct TextWriter<'a> {
    layout: &'a Layout<'a>,
    /// The text so far.
    out: Vec<u8>,
    /// Output stops after this many bytes, since a long indent may precede each value.
    most: usize,
    /// The closing bracket of each open container.
    open: Vec<u8>,
    /// Whether the current container is still empty.
    is_first: bool,
    is_behind_key: bool,
}

impl<'a> TextWriter<'a> {
    /// Begins a text.
    #[must_use]
    pub fn new(layout: &'a Layout<'a>) -> Self {
        let (out, open) = (Vec::new(), Vec::new());
        Self { layout, out, most: BYTES_MAX, open, is_first: true, is_behind_key: false }
    }

    /// Stops the text once it has more than `bytes` bytes. For a reply that is truncated there
    /// anyway.
    #[must_use]
    pub fn cut_after(self, bytes: usize) -> Self {
        Self { most: self.most.min(bytes), ..self }
    }

    /// Ends the text.
    ///
    /// # Errors
    /// It would be longer than a string may be.
    pub fn end(self) -> Result<Vec<u8>, Excess> {
        if self.out.len() > BYTES_MAX { Err(Excess::Bytes) } else { Ok(self.out) }
    }

    /// Adds a value.
    pub fn part(&mut self, part: Part<'_>) {
        for token in part.range() {
            if self.out.len() > self.most {
                return;
            }
            self.token(part.document.part(token).token());
        }
    }

    /// Adds a token.
    pub fn token(&mut self, token: Token<'_>) {
        if self.out.len() > self.most {
            return;
        }
        if token == Token::End {
            let close = self.open.pop().expect("a container is open");
            if !self.is_first {
                self.line();
            }
            self.out.push(close);
            self.is_first = false;
            return;
        }
        if !std::mem::take(&mut self.is_behind_key) && !self.open.is_empty() {
            if !self.is_first {
                self.out.push(b',');
            }
            self.line();
        }
        self.is_first = false;
        match token {
            Token::Null => self.out.extend_from_slice(b"null"),
            Token::Bool(yes) => {
                self.out.extend_from_slice(if yes { b"true" } else { b"false" });
            }
            Token::Integer(number) => {
                self.out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            }
            Token::Unsigned(number) => {
                self.out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            }
            Token::Float(number) => self.out.extend_from_slice(float(number).as_bytes()),
            Token::String(text) => self.string(text),
            Token::Key(text) => {
                self.string(text);
                self.out.push(b':');
                self.out.extend_from_slice(self.layout.space);
                self.is_behind_key = true;
            }
            Token::Array => self.begin(b'[', b']'),
            Token::Object => self.begin(b'{', b'}'),
            Token::End => unreachable!("seen above"),
        }
    }

    fn begin(&mut self, open: u8, close: u8) {
        self.out.push(open);
        self.open.push(close);
        self.is_first = true;
    }

    fn line(&mut self) {
        self.out.extend_from_slice(self.layout.newline);
        for _ in &self.open {
            if self.out.len() <= self.most {
                self.out.extend_from_slice(self.layout.indent);
            }
        }
    }

    fn string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        let mut plain = 0;
        for (at, byte) in text.iter().enumerate() {
            if !matches!(byte, ..0x20 | b'"' | b'\\') {
                continue;
            }
            self.out.extend_from_slice(&text[plain..at]);
            plain = at + 1;
            match byte {
                b'"' | b'\\' => self.out.extend_from_slice(&[b'\\', *byte]),
                8 => self.out.extend_from_slice(b"\\b"),
                12 => self.out.extend_from_slice(b"\\f"),
                b'\n' => self.out.extend_from_slice(b"\\n"),
                b'\r' => self.out.extend_from_slice(b"\\r"),
                b'\t' => self.out.extend_from_slice(b"\\t"),
                _ => self.out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            }
        }
        self.out.extend_from_slice(&text[plain..]);
        self.out.push(b'"');
    }
}

/// Formats a float in the fewest digits, as Redis does: always with a point or an exponent.
#[must_use]
pub fn float(number: f64) -> String {
    if (1e-5..1e-4).contains(&number.abs()) { format!("{number}") } else { format!("{number:?}") }
}

#[cfg(test)]
mod tests {
    use super::{super::read::read, *};

    #[test]
    fn a_layout_stands_between_the_words() {
        // As in RedisJSON's own test: INDENT, NEWLINE and SPACE, and nothing inside empty
        // containers.
        let layout = Layout { indent: b"\t", newline: b"\n", space: b" " };
        let document = read(br#"{"obj":{"f":"v"},"arr":[0,1],"none":[]}"#).expect("a text");
        let text = String::from_utf8(write(document.root(), &layout)).expect("UTF-8");
        assert_eq!(
            text,
            "{\n\t\"obj\": {\n\t\t\"f\": \"v\"\n\t},\n\t\"arr\": [\n\t\t0,\n\t\t1\n\t],\n\t\
             \"none\": []\n}"
        );

        // Oversized output is rejected.
        let indent = vec![b' '; BYTES_MAX / 4];
        let layout = Layout { indent: &indent, ..Layout::default() };
        let mut writer = TextWriter::new(&layout);
        writer.part(document.root());
        assert_eq!(writer.end(), Err(Excess::Bytes));
    }
}
