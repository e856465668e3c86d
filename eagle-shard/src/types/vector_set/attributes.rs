//! The values of a filter, and how it finds them in an element's attributes.
//!
//! Attributes are any bytes. They are read as a JSON object only as far as the wanted field,
//! without building a document, because a search does that for thousands of elements.

use std::borrow::Cow;

use eagle_resp::number::parse_f64;

/// Booleans are the numbers 1 and 0.
#[derive(Clone, Debug)]
pub(super) enum FilterValue<'a> {
    Null,
    Number(f64),
    Text(Cow<'a, [u8]>),
    List(Vec<FilterValue<'a>>),
    /// A valid list in attributes. Its parsed items could take 16 times their size.
    UnparsedList(ValueScanner<'a>),
}

impl FilterValue<'_> {
    /// It is 0 unless it is a number, or the text of one.
    pub(super) fn number(&self) -> f64 {
        match self {
            Self::Number(number) => *number,
            Self::Text(text) => parse_f64(text.trim_ascii_start()).unwrap_or(0.0),
            Self::Null | Self::List(_) | Self::UnparsedList(_) => 0.0,
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Number(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::List(_) | Self::UnparsedList(_) => true,
        }
    }

    pub(super) fn equals(&self, other: &FilterValue<'_>) -> bool {
        match (self, other) {
            (Self::Text(one), FilterValue::Text(other)) => one == other,
            (Self::Null, FilterValue::Null) => true,
            (Self::Null, _) | (_, FilterValue::Null) => false,
            _ => self.number() == other.number(),
        }
    }

    /// Whether it is an item of a list, or a part of a text.
    pub(super) fn is_in(&self, other: &FilterValue<'_>) -> bool {
        match (self, other) {
            (_, FilterValue::List(items)) => items.iter().any(|item| self.equals(item)),
            (_, &FilterValue::UnparsedList(mut list)) => {
                let mut is_found = false;
                list.items(|item| is_found |= self.equals(&item));
                is_found
            }
            (Self::Text(part), FilterValue::Text(text)) => {
                memchr::memmem::find(text, part).is_some()
            }
            _ => false,
        }
    }
}

/// The unread rest of attributes or of an expression. Each method skips spaces first.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueScanner<'a>(pub(super) &'a [u8]);

impl<'a> ValueScanner<'a> {
    pub(super) fn peek(&mut self) -> Option<u8> {
        self.0 = self.0.trim_ascii_start();
        self.0.first().copied()
    }

    /// Takes a token if it is next.
    pub(super) fn take(&mut self, token: &str) -> Option<()> {
        self.peek()?;
        self.0 = self.0.strip_prefix(token.as_bytes())?;
        Some(())
    }

    /// The first top-level field of this name. `None` also if it is an object, or has one.
    pub(super) fn field(mut self, name: &[u8]) -> Option<FilterValue<'a>> {
        self.take("{")?;
        loop {
            self.peek().filter(|quote| *quote == b'"')?;
            let is_wanted = self.quoted()? == name;
            self.take(":")?;
            if is_wanted && self.peek()? == b'[' {
                let list = FilterValue::UnparsedList(self);
                return self.items(drop).map(|()| list);
            } else if is_wanted {
                return self.scalar();
            }
            self.skip_value()?;
            self.take(",")?;
        }
    }

    /// A scalar or a list in an expression.
    pub(super) fn value(&mut self) -> Option<FilterValue<'a>> {
        if self.peek()? != b'[' {
            return self.scalar();
        }
        let mut items = Vec::new();
        self.items(|item| items.push(item))?;
        Some(FilterValue::List(items))
    }

    /// Visits the items of a list. No operator looks into a list within it, so that is left empty.
    fn items(&mut self, mut visit: impl FnMut(FilterValue<'a>)) -> Option<()> {
        self.take("[")?;
        while self.take("]").is_none() {
            visit(match self.peek()? {
                b'[' => self.skip_value().map(|()| FilterValue::List(Vec::new()))?,
                _ => self.scalar()?,
            });
            if self.peek()? != b']' {
                self.take(",")?;
            }
        }
        Some(())
    }

    fn scalar(&mut self) -> Option<FilterValue<'a>> {
        match self.peek()? {
            b'"' | b'\'' => self.quoted().map(unescape).map(FilterValue::Text),
            b'n' => self.take("null").map(|()| FilterValue::Null),
            b't' => self.take("true").map(|()| FilterValue::Number(1.0)),
            b'f' => self.take("false").map(|()| FilterValue::Number(0.0)),
            b'-' | b'0'..=b'9' => {
                let continues = |pair: &&[u8]| {
                    matches!(
                        pair,
                        [_, b'0'..=b'9' | b'.' | b'e' | b'E'] | [b'e' | b'E', b'+' | b'-']
                    )
                };
                let (text, rest) =
                    self.0.split_at(1 + self.0.windows(2).take_while(continues).count());
                let number = parse_f64(text)?;
                self.0 = rest;
                Some(FilterValue::Number(number))
            }
            _ => None,
        }
    }

    /// The bytes between the next quote and its partner.
    fn quoted(&mut self) -> Option<&'a [u8]> {
        let (quote, mut end) = (self.peek()?, 1);
        while *self.0.get(end)? != quote {
            end += 1 + usize::from(self.0[end] == b'\\');
        }
        self.0.split_off(..=end).map(|text| &text[1..end])
    }

    /// Skips to the comma or the bracket after a value.
    fn skip_value(&mut self) -> Option<()> {
        let mut depth = 0_usize;
        loop {
            match self.peek()? {
                b',' | b']' | b'}' if depth == 0 => return Some(()),
                b'"' => _ = self.quoted()?,
                byte => {
                    depth += usize::from(matches!(byte, b'[' | b'{'));
                    depth -= usize::from(matches!(byte, b']' | b'}'));
                    self.0 = &self.0[1..];
                }
            }
        }
    }
}

/// Decodes the escapes of JSON. After a backslash, any other byte stands for itself.
fn unescape(mut text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return text.into();
    }
    let mut out = Vec::with_capacity(text.len());
    loop {
        let units = std::iter::from_fn(|| {
            let (digits, rest) = text.strip_prefix(b"\\u")?.split_at_checked(4)?;
            let unit = u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
            text = rest;
            Some(unit)
        });
        out.extend(String::from_utf16_lossy(&units.collect::<Vec<_>>()).bytes());
        let (byte, rest) = match text {
            [] => return out.into(),
            [b'\\', letter, rest @ ..] => (
                memchr::memchr(*letter, b"bfnrt").map_or(*letter, |at| b"\x08\x0c\n\r\t"[at]),
                rest,
            ),
            [byte, rest @ ..] => (*byte, rest),
        };
        out.push(byte);
        text = rest;
    }
}
