//! Double Metaphone, for fields with `PHONETIC`: words that sound alike get the same code.
//!
//! Based on Lawrence Philips, "The Double Metaphone Search Algorithm", C/C++ Users Journal, 2000.
//! Only the primary code is computed, with at most four letters.
//!
//! The crate `rphonetic` (4.0.0) is no replacement, because other codes would change which
//! documents match. Of 73,604 words in Debian's `wamerican`, it encodes 209 differently, nearly all
//! with "sio" or "sia": "asian" is `AXN` here and `ASN` there. It panics on 104 more, which have
//! letters outside ASCII, such as "café".

/// The maximum length of a code.
const CODE_MAX: usize = 4;

/// The state of encoding one word.
struct MetaphoneEncoder {
    letters: Vec<char>,
    at: usize,
    code: String,
    /// It has traits of a Slavic or Germanic name.
    is_slavic: bool,
}

/// The phonetic code of a word. `None` if it has no pronounced letters.
pub(crate) fn phonetic_code(word: &str) -> Option<String> {
    let letters: Vec<char> = word.to_uppercase().chars().collect();
    if !letters.iter().any(char::is_ascii_alphabetic) {
        return None;
    }
    let mut encoder = MetaphoneEncoder { letters, at: 0, code: String::new(), is_slavic: false };
    encoder.is_slavic = ["W", "K", "CZ", "WITZ"]
        .iter()
        .any(|part| (0..encoder.letters.len()).any(|at| encoder.is_at(at as isize, &[part])));
    // The first letter is silent.
    if encoder.is_at(0, &["GN", "KN", "PN", "WR", "PS"]) {
        encoder.at = 1;
    }
    if encoder.is_at(0, &["X"]) {
        encoder.emit("S", 1);
    }
    while encoder.at < encoder.letters.len() && encoder.code.len() < CODE_MAX {
        encoder.encode_next();
    }
    encoder.code.truncate(CODE_MAX);
    Some(encoder.code).filter(|code| !code.is_empty())
}

impl MetaphoneEncoder {
    /// Whether one of these strings occurs at a position, which may be outside the word.
    fn is_at(&self, at: isize, texts: &[&str]) -> bool {
        let Ok(at) = usize::try_from(at) else { return false };
        let rest = self.letters.get(at..).unwrap_or_default();
        texts.iter().any(|text| {
            rest.len() >= text.len() && text.chars().zip(rest).all(|(one, other)| one == *other)
        })
    }

    /// Whether one of these strings occurs at an offset from the current letter.
    fn has_at(&self, offset: isize, texts: &[&str]) -> bool {
        self.is_at(self.at as isize + offset, texts)
    }

    fn is_vowel(&self, offset: isize) -> bool {
        self.has_at(offset, &["A", "E", "I", "O", "U", "Y"])
    }

    fn is_last(&self, offset: usize) -> bool {
        self.at + offset + 1 == self.letters.len()
    }

    fn is_germanic(&self) -> bool {
        self.is_at(0, &["VAN ", "VON ", "SCH"])
    }

    /// Appends to the code, and advances by this many letters.
    fn emit(&mut self, code: &str, letters: usize) {
        self.code += code;
        self.at += letters;
    }

    /// Appends to the code, and advances past the letter and its double, if any.
    fn emit_once(&mut self, code: &str) {
        let letters =
            1 + usize::from(self.letters.get(self.at + 1) == Some(&self.letters[self.at]));
        self.emit(code, letters);
    }

    fn encode_next(&mut self) {
        match self.letters[self.at] {
            'A' | 'E' | 'I' | 'O' | 'U' | 'Y' => {
                let code = if self.at == 0 { "A" } else { "" };
                self.emit(code, 1);
            }
            'B' => self.emit_once("P"),
            'Ç' => self.emit("S", 1),
            'C' => self.encode_c(),
            'D' if self.has_at(1, &["GI", "GE", "GY"]) => self.emit("J", 3),
            'D' if self.has_at(1, &["G"]) => self.emit("TK", 2),
            'D' if self.has_at(1, &["T"]) => self.emit("T", 2),
            'D' => self.emit_once("T"),
            'F' => self.emit_once("F"),
            'G' => self.encode_g(),
            'H' if (self.at == 0 || self.is_vowel(-1)) && self.is_vowel(1) => self.emit("H", 2),
            'J' => self.encode_j(),
            'K' => self.emit_once("K"),
            'L' => self.emit_once("L"),
            'M' => {
                let is_silent =
                    self.has_at(-1, &["UMB"]) && (self.is_last(1) || self.has_at(2, &["ER"]));
                let letters = if is_silent || self.has_at(1, &["M"]) { 2 } else { 1 };
                self.emit("M", letters);
            }
            'N' => self.emit_once("N"),
            'Ñ' => self.emit("N", 1),
            'P' if self.has_at(1, &["H"]) => self.emit("F", 2),
            'P' => self.emit("P", if self.has_at(1, &["P", "B"]) { 2 } else { 1 }),
            'Q' => self.emit_once("K"),
            'R' => {
                let is_french = self.is_last(0)
                    && !self.is_slavic
                    && self.has_at(-2, &["IE"])
                    && !self.has_at(-4, &["ME", "MA"]);
                self.emit_once(if is_french { "" } else { "R" });
            }
            'S' => self.encode_s(),
            'T' => self.encode_t(),
            'V' => self.emit_once("F"),
            'W' => self.encode_w(),
            'X' => {
                let is_french = self.is_last(0)
                    && (self.has_at(-3, &["IAU", "EAU"]) || self.has_at(-2, &["AU", "OU"]));
                let letters = if self.has_at(1, &["C", "X"]) { 2 } else { 1 };
                self.emit(if is_french { "" } else { "KS" }, letters);
            }
            'Z' if self.has_at(1, &["H"]) => self.emit("J", 2),
            'Z' => self.emit_once("S"),
            _ => self.at += 1,
        }
    }

    fn encode_c(&mut self) {
        let is_hard = self.at > 1
            && !self.is_vowel(-2)
            && self.has_at(-1, &["ACH"])
            && !self.has_at(2, &["I"])
            && (!self.has_at(2, &["E"]) || self.has_at(-2, &["BACHER", "MACHER"]));
        if is_hard {
            self.emit("K", 2);
        } else if self.at == 0 && self.has_at(0, &["CAESAR"]) {
            self.emit("S", 2);
        } else if self.has_at(0, &["CHIA"]) {
            self.emit("K", 2);
        } else if self.has_at(0, &["CH"]) {
            self.encode_ch();
        } else if self.has_at(0, &["CZ"]) && !self.has_at(-2, &["WICZ"]) {
            self.emit("S", 2);
        } else if self.has_at(1, &["CIA"]) {
            self.emit("X", 3);
        } else if self.has_at(0, &["CC"]) && !(self.at == 1 && self.is_at(0, &["M"])) {
            let is_soft = self.has_at(2, &["I", "E", "H"]) && !self.has_at(2, &["HU"]);
            let is_accident =
                self.at == 1 && self.is_at(0, &["A"]) || self.has_at(-1, &["UCCEE", "UCCES"]);
            match (is_soft, is_accident) {
                (true, true) => self.emit("KS", 3),
                (true, false) => self.emit("X", 3),
                (false, _) => self.emit("K", 2),
            }
        } else if self.has_at(0, &["CK", "CG", "CQ"]) {
            self.emit("K", 2);
        } else if self.has_at(0, &["CI", "CE", "CY"]) {
            self.emit("S", 2);
        } else {
            let is_double = self.has_at(1, &["C", "K", "Q"]) && !self.has_at(1, &["CE", "CI"]);
            self.emit("K", if is_double { 2 } else { 1 });
        }
    }

    fn encode_ch(&mut self) {
        let is_greek = self.at == 0
            && (self.has_at(1, &["HARAC", "HARIS"])
                || self.has_at(1, &["HOR", "HYM", "HIA", "HEM"]))
            && !self.is_at(0, &["CHORE"]);
        let is_hard = self.is_germanic()
            || self.has_at(-2, &["ORCHES", "ARCHIT", "ORCHID"])
            || self.has_at(2, &["T", "S"])
            || (self.at == 0 || self.has_at(-1, &["A", "O", "U", "E"]))
                && (self.is_last(1)
                    || self.has_at(2, &["L", "R", "N", "M", "B", "H", "F", "V", "W", " "]));
        let is_scottish = self.at > 0 && (self.has_at(0, &["CHAE"]) || self.is_at(0, &["MC"]));
        self.emit(if is_greek || is_hard || is_scottish { "K" } else { "X" }, 2);
    }

    fn encode_g(&mut self) {
        if self.has_at(1, &["H"]) {
            return self.encode_gh();
        }
        if self.has_at(1, &["N"]) {
            let is_italian = self.at == 1 && self.is_vowel(-1);
            let is_heard = is_italian || self.is_slavic || self.has_at(2, &["EY"]);
            return self.emit(if is_heard { "KN" } else { "N" }, 2);
        }
        if self.has_at(1, &["LI"]) && !self.is_slavic {
            return self.emit("KL", 2);
        }
        let starts = ["Y", "ES", "EP", "EB", "EL", "EY", "IB", "IL", "IN", "IE", "EI", "ER"];
        if self.at == 0 && self.has_at(1, &starts) {
            return self.emit("K", 2);
        }
        let is_er = self.has_at(1, &["ER", "Y"])
            && !self.is_at(0, &["DANGER", "RANGER", "MANGER"])
            && !self.has_at(-1, &["E", "I", "RGY", "OGY"]);
        if is_er {
            return self.emit("K", 2);
        }
        if self.has_at(1, &["E", "I", "Y"]) || self.has_at(-1, &["AGGI", "OGGI"]) {
            let is_hard = self.is_germanic() || self.has_at(1, &["ET"]);
            return self.emit(if is_hard { "K" } else { "J" }, 2);
        }
        self.emit_once("K");
    }

    fn encode_gh(&mut self) {
        if self.at > 0 && !self.is_vowel(-1) {
            return self.emit("K", 2);
        }
        if self.at == 0 {
            return self.emit(if self.has_at(2, &["I"]) { "J" } else { "K" }, 2);
        }
        // As in "hugh", "bough" and "broughton".
        let is_silent = self.at > 1 && self.has_at(-2, &["B", "H", "D"])
            || self.at > 2 && self.has_at(-3, &["B", "H", "D"])
            || self.at > 3 && self.has_at(-4, &["B", "H"]);
        if is_silent {
            return self.at += 2;
        }
        // As in "laugh", "cough" and "rough".
        let is_rough =
            self.at > 2 && self.has_at(-1, &["U"]) && self.has_at(-3, &["C", "G", "L", "R", "T"]);
        let code = if self.has_at(-1, &["I"]) { "" } else { "K" };
        self.emit(if is_rough { "F" } else { code }, 2);
    }

    fn encode_j(&mut self) {
        if self.has_at(0, &["JOSE"]) || self.is_at(0, &["SAN "]) {
            let is_jose = self.at == 0 && self.letters.len() == 4 || self.is_at(0, &["SAN "]);
            return self.emit(if is_jose { "H" } else { "J" }, 1);
        }
        let is_silent = self.at > 0
            && !(self.is_vowel(-1) && !self.is_slavic && self.has_at(1, &["A", "O"]))
            && !self.is_last(0)
            && (self.has_at(1, &["L", "T", "K", "S", "N", "M", "B", "Z"])
                || self.has_at(-1, &["S", "K", "L"]));
        self.emit_once(if is_silent { "" } else { "J" });
    }

    fn encode_s(&mut self) {
        if self.has_at(-1, &["ISL", "YSL"]) {
            self.emit("", 1);
        } else if self.at == 0 && self.has_at(0, &["SUGAR"]) {
            self.emit("X", 1);
        } else if self.has_at(0, &["SH"]) {
            let is_german = self.has_at(1, &["HEIM", "HOEK", "HOLM", "HOLZ"]);
            self.emit(if is_german { "S" } else { "X" }, 2);
        } else if self.has_at(0, &["SIO", "SIA"]) {
            self.emit(if self.is_slavic { "S" } else { "X" }, 3);
        } else if self.at == 0 && self.has_at(1, &["M", "N", "L", "W"]) || self.has_at(1, &["Z"]) {
            self.emit("S", if self.has_at(1, &["Z"]) { 2 } else { 1 });
        } else if self.has_at(0, &["SC"]) {
            let is_dutch = self.has_at(2, &["HOO", "HUY", "HED", "HEM"]);
            let code = if self.has_at(2, &["I", "E", "Y"]) { "S" } else { "SK" };
            self.emit(if self.has_at(2, &["H"]) && !is_dutch { "X" } else { code }, 3);
        } else {
            let is_french = self.is_last(0) && self.has_at(-2, &["AI", "OI"]);
            let letters = if self.has_at(1, &["S", "Z"]) { 2 } else { 1 };
            self.emit(if is_french { "" } else { "S" }, letters);
        }
    }

    fn encode_t(&mut self) {
        if self.has_at(0, &["TION", "TIA", "TCH"]) {
            self.emit("X", 3);
        } else if self.has_at(0, &["TH", "TTH"]) {
            let is_hard = self.has_at(2, &["OM", "AM"]) || self.is_germanic();
            self.emit(if is_hard { "T" } else { "0" }, 2);
        } else {
            self.emit("T", if self.has_at(1, &["T", "D"]) { 2 } else { 1 });
        }
    }

    fn encode_w(&mut self) {
        if self.has_at(0, &["WR"]) {
            self.emit("R", 2);
        } else if self.at == 0 && (self.is_vowel(1) || self.has_at(0, &["WH"])) {
            self.emit("A", 1);
        } else if self.has_at(0, &["WICZ", "WITZ"]) {
            self.emit("TS", 4);
        } else {
            self.emit("", 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_sound_alike_have_the_same_code() {
        // English words and names with different spellings. Numbers have no code.
        for (word, code) in [
            ("john", "JN"),
            ("jon", "JN"),
            ("smith", "SM0"),
            ("knight", "NT"),
            ("night", "NT"),
            ("philip", "FLP"),
            ("thomas", "TMS"),
            ("catherine", "K0RN"),
            ("katherine", "K0RN"),
            ("rough", "RF"),
            ("wright", "RT"),
            ("stephen", "STFN"),
            ("steven", "STFN"),
            ("nation", "NXN"),
            ("church", "XRX"),
            ("eagle", "AKL"),
        ] {
            assert_eq!(phonetic_code(word).as_deref(), Some(code), "{word}");
        }
        assert_eq!((phonetic_code("1984"), phonetic_code("größe").is_some()), (None, true));
    }
}
