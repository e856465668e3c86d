//! Double Metaphone, for fields with `PHONETIC`: words that sound alike get the same code.
//!
//! Based on Lawrence Philips, "The Double Metaphone Search Algorithm", C/C++ Users Journal, 2000.
//! Only the primary code is computed, with at most four letters.

/// The maximum length of a code.
const CODE_MAX: usize = 4;

/// The state of encoding one word.
struct Speaker {
    letters: Vec<char>,
    at: usize,
    code: String,
    /// It has traits of a Slavic or Germanic name.
    is_slavic: bool,
}

/// The phonetic code of a word. `None` if it has no pronounced letters.
pub(crate) fn sound(word: &str) -> Option<String> {
    let letters: Vec<char> = word.to_uppercase().chars().collect();
    if !letters.iter().any(char::is_ascii_alphabetic) {
        return None;
    }
    let mut speaker = Speaker { letters, at: 0, code: String::new(), is_slavic: false };
    speaker.is_slavic = ["W", "K", "CZ", "WITZ"]
        .iter()
        .any(|part| (0..speaker.letters.len()).any(|at| speaker.has(at as isize, &[part])));
    // The first letter is silent.
    if speaker.has(0, &["GN", "KN", "PN", "WR", "PS"]) {
        speaker.at = 1;
    }
    if speaker.has(0, &["X"]) {
        speaker.say("S", 1);
    }
    while speaker.at < speaker.letters.len() && speaker.code.len() < CODE_MAX {
        speaker.next();
    }
    speaker.code.truncate(CODE_MAX);
    Some(speaker.code).filter(|code| !code.is_empty())
}

impl Speaker {
    /// Whether one of these strings occurs at a position, which may be outside the word.
    fn has(&self, at: isize, texts: &[&str]) -> bool {
        let Ok(at) = usize::try_from(at) else { return false };
        let rest = self.letters.get(at..).unwrap_or_default();
        texts.iter().any(|text| {
            rest.len() >= text.len() && text.chars().zip(rest).all(|(one, other)| one == *other)
        })
    }

    /// Whether one of these strings occurs at an offset from the current letter.
    fn sees(&self, far: isize, texts: &[&str]) -> bool {
        self.has(self.at as isize + far, texts)
    }

    fn is_vowel(&self, far: isize) -> bool {
        self.sees(far, &["A", "E", "I", "O", "U", "Y"])
    }

    fn is_last(&self, far: usize) -> bool {
        self.at + far + 1 == self.letters.len()
    }

    fn is_germanic(&self) -> bool {
        self.has(0, &["VAN ", "VON ", "SCH"])
    }

    /// Appends to the code, and advances by this many letters.
    fn say(&mut self, code: &str, letters: usize) {
        self.code += code;
        self.at += letters;
    }

    /// Appends to the code, and advances past the letter and its double, if any.
    fn say_once(&mut self, code: &str) {
        let letters =
            1 + usize::from(self.letters.get(self.at + 1) == Some(&self.letters[self.at]));
        self.say(code, letters);
    }

    fn next(&mut self) {
        match self.letters[self.at] {
            'A' | 'E' | 'I' | 'O' | 'U' | 'Y' => {
                let code = if self.at == 0 { "A" } else { "" };
                self.say(code, 1);
            }
            'B' => self.say_once("P"),
            'Ç' => self.say("S", 1),
            'C' => self.c(),
            'D' if self.sees(1, &["GI", "GE", "GY"]) => self.say("J", 3),
            'D' if self.sees(1, &["G"]) => self.say("TK", 2),
            'D' if self.sees(1, &["T"]) => self.say("T", 2),
            'D' => self.say_once("T"),
            'F' => self.say_once("F"),
            'G' => self.g(),
            'H' if (self.at == 0 || self.is_vowel(-1)) && self.is_vowel(1) => self.say("H", 2),
            'J' => self.j(),
            'K' => self.say_once("K"),
            'L' => self.say_once("L"),
            'M' => {
                let is_mute = self.sees(-1, &["UMB"]) && (self.is_last(1) || self.sees(2, &["ER"]));
                let letters = if is_mute || self.sees(1, &["M"]) { 2 } else { 1 };
                self.say("M", letters);
            }
            'N' => self.say_once("N"),
            'Ñ' => self.say("N", 1),
            'P' if self.sees(1, &["H"]) => self.say("F", 2),
            'P' => self.say("P", if self.sees(1, &["P", "B"]) { 2 } else { 1 }),
            'Q' => self.say_once("K"),
            'R' => {
                let is_french = self.is_last(0)
                    && !self.is_slavic
                    && self.sees(-2, &["IE"])
                    && !self.sees(-4, &["ME", "MA"]);
                self.say_once(if is_french { "" } else { "R" });
            }
            'S' => self.s(),
            'T' => self.t(),
            'V' => self.say_once("F"),
            'W' => self.w(),
            'X' => {
                let is_french = self.is_last(0)
                    && (self.sees(-3, &["IAU", "EAU"]) || self.sees(-2, &["AU", "OU"]));
                let letters = if self.sees(1, &["C", "X"]) { 2 } else { 1 };
                self.say(if is_french { "" } else { "KS" }, letters);
            }
            'Z' if self.sees(1, &["H"]) => self.say("J", 2),
            'Z' => self.say_once("S"),
            _ => self.at += 1,
        }
    }

    fn c(&mut self) {
        let is_hard = self.at > 1
            && !self.is_vowel(-2)
            && self.sees(-1, &["ACH"])
            && !self.sees(2, &["I"])
            && (!self.sees(2, &["E"]) || self.sees(-2, &["BACHER", "MACHER"]));
        if is_hard {
            self.say("K", 2);
        } else if self.at == 0 && self.sees(0, &["CAESAR"]) {
            self.say("S", 2);
        } else if self.sees(0, &["CHIA"]) {
            self.say("K", 2);
        } else if self.sees(0, &["CH"]) {
            self.ch();
        } else if self.sees(0, &["CZ"]) && !self.sees(-2, &["WICZ"]) {
            self.say("S", 2);
        } else if self.sees(1, &["CIA"]) {
            self.say("X", 3);
        } else if self.sees(0, &["CC"]) && !(self.at == 1 && self.has(0, &["M"])) {
            let is_soft = self.sees(2, &["I", "E", "H"]) && !self.sees(2, &["HU"]);
            let is_accident =
                self.at == 1 && self.has(0, &["A"]) || self.sees(-1, &["UCCEE", "UCCES"]);
            match (is_soft, is_accident) {
                (true, true) => self.say("KS", 3),
                (true, false) => self.say("X", 3),
                (false, _) => self.say("K", 2),
            }
        } else if self.sees(0, &["CK", "CG", "CQ"]) {
            self.say("K", 2);
        } else if self.sees(0, &["CI", "CE", "CY"]) {
            self.say("S", 2);
        } else {
            let is_double = self.sees(1, &["C", "K", "Q"]) && !self.sees(1, &["CE", "CI"]);
            self.say("K", if is_double { 2 } else { 1 });
        }
    }

    fn ch(&mut self) {
        let is_greek = self.at == 0
            && (self.sees(1, &["HARAC", "HARIS"]) || self.sees(1, &["HOR", "HYM", "HIA", "HEM"]))
            && !self.has(0, &["CHORE"]);
        let is_hard = self.is_germanic()
            || self.sees(-2, &["ORCHES", "ARCHIT", "ORCHID"])
            || self.sees(2, &["T", "S"])
            || (self.at == 0 || self.sees(-1, &["A", "O", "U", "E"]))
                && (self.is_last(1)
                    || self.sees(2, &["L", "R", "N", "M", "B", "H", "F", "V", "W", " "]));
        let is_scottish = self.at > 0 && (self.sees(0, &["CHAE"]) || self.has(0, &["MC"]));
        self.say(if is_greek || is_hard || is_scottish { "K" } else { "X" }, 2);
    }

    fn g(&mut self) {
        if self.sees(1, &["H"]) {
            return self.gh();
        }
        if self.sees(1, &["N"]) {
            let is_italian = self.at == 1 && self.is_vowel(-1);
            let is_heard = is_italian || self.is_slavic || self.sees(2, &["EY"]);
            return self.say(if is_heard { "KN" } else { "N" }, 2);
        }
        if self.sees(1, &["LI"]) && !self.is_slavic {
            return self.say("KL", 2);
        }
        let starts = ["Y", "ES", "EP", "EB", "EL", "EY", "IB", "IL", "IN", "IE", "EI", "ER"];
        if self.at == 0 && self.sees(1, &starts) {
            return self.say("K", 2);
        }
        let is_er = self.sees(1, &["ER", "Y"])
            && !self.has(0, &["DANGER", "RANGER", "MANGER"])
            && !self.sees(-1, &["E", "I", "RGY", "OGY"]);
        if is_er {
            return self.say("K", 2);
        }
        if self.sees(1, &["E", "I", "Y"]) || self.sees(-1, &["AGGI", "OGGI"]) {
            let is_hard = self.is_germanic() || self.sees(1, &["ET"]);
            return self.say(if is_hard { "K" } else { "J" }, 2);
        }
        self.say_once("K");
    }

    fn gh(&mut self) {
        if self.at > 0 && !self.is_vowel(-1) {
            return self.say("K", 2);
        }
        if self.at == 0 {
            return self.say(if self.sees(2, &["I"]) { "J" } else { "K" }, 2);
        }
        // As in "hugh", "bough" and "broughton".
        let is_mute = self.at > 1 && self.sees(-2, &["B", "H", "D"])
            || self.at > 2 && self.sees(-3, &["B", "H", "D"])
            || self.at > 3 && self.sees(-4, &["B", "H"]);
        if is_mute {
            return self.at += 2;
        }
        // As in "laugh", "cough" and "rough".
        let is_rough =
            self.at > 2 && self.sees(-1, &["U"]) && self.sees(-3, &["C", "G", "L", "R", "T"]);
        let code = if self.sees(-1, &["I"]) { "" } else { "K" };
        self.say(if is_rough { "F" } else { code }, 2);
    }

    fn j(&mut self) {
        if self.sees(0, &["JOSE"]) || self.has(0, &["SAN "]) {
            let is_jose = self.at == 0 && self.letters.len() == 4 || self.has(0, &["SAN "]);
            return self.say(if is_jose { "H" } else { "J" }, 1);
        }
        let is_mute = self.at > 0
            && !(self.is_vowel(-1) && !self.is_slavic && self.sees(1, &["A", "O"]))
            && !self.is_last(0)
            && (self.sees(1, &["L", "T", "K", "S", "N", "M", "B", "Z"])
                || self.sees(-1, &["S", "K", "L"]));
        self.say_once(if is_mute { "" } else { "J" });
    }

    fn s(&mut self) {
        if self.sees(-1, &["ISL", "YSL"]) {
            self.say("", 1);
        } else if self.at == 0 && self.sees(0, &["SUGAR"]) {
            self.say("X", 1);
        } else if self.sees(0, &["SH"]) {
            let is_german = self.sees(1, &["HEIM", "HOEK", "HOLM", "HOLZ"]);
            self.say(if is_german { "S" } else { "X" }, 2);
        } else if self.sees(0, &["SIO", "SIA"]) {
            self.say(if self.is_slavic { "S" } else { "X" }, 3);
        } else if self.at == 0 && self.sees(1, &["M", "N", "L", "W"]) || self.sees(1, &["Z"]) {
            self.say("S", if self.sees(1, &["Z"]) { 2 } else { 1 });
        } else if self.sees(0, &["SC"]) {
            let is_dutch = self.sees(2, &["HOO", "HUY", "HED", "HEM"]);
            let code = if self.sees(2, &["I", "E", "Y"]) { "S" } else { "SK" };
            self.say(if self.sees(2, &["H"]) && !is_dutch { "X" } else { code }, 3);
        } else {
            let is_french = self.is_last(0) && self.sees(-2, &["AI", "OI"]);
            let letters = if self.sees(1, &["S", "Z"]) { 2 } else { 1 };
            self.say(if is_french { "" } else { "S" }, letters);
        }
    }

    fn t(&mut self) {
        if self.sees(0, &["TION", "TIA", "TCH"]) {
            self.say("X", 3);
        } else if self.sees(0, &["TH", "TTH"]) {
            let is_hard = self.sees(2, &["OM", "AM"]) || self.is_germanic();
            self.say(if is_hard { "T" } else { "0" }, 2);
        } else {
            self.say("T", if self.sees(1, &["T", "D"]) { 2 } else { 1 });
        }
    }

    fn w(&mut self) {
        if self.sees(0, &["WR"]) {
            self.say("R", 2);
        } else if self.at == 0 && (self.is_vowel(1) || self.sees(0, &["WH"])) {
            self.say("A", 1);
        } else if self.sees(0, &["WICZ", "WITZ"]) {
            self.say("TS", 4);
        } else {
            self.say("", 1);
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
            assert_eq!(sound(word).as_deref(), Some(code), "{word}");
        }
        assert_eq!((sound("1984"), sound("größe").is_some()), (None, true));
    }
}
