//! Turns the bytes of a fuzzer into sentences of a grammar, some of them very long or very deep.
//!
//! | in an alternative | stands for                                                              |
//! | ----------------- | ----------------------------------------------------------------------- |
//! | `‹name›`          | an alternative of that rule                                             |
//! | `⟦text⟧`          | the text, repeated. All repetitions of one alternative have one count   |
//! | `∣`               | the end of an argument                                                  |
//! | another character | the byte with its number                                                |
//!
//! So `a⟦ || a⟧` is a flat list, and `⟦(⟧a⟦)⟧` is a nested one. The first alternative of each rule
//! must terminate.

use std::thread;

/// Named rules, each with its alternatives.
pub(super) type GrammarRules = [(&'static str, &'static [&'static str])];

/// Half the stack size of a server thread.
const STACK_BYTES: usize = 1 << 20;
/// Limits on nesting and on expansions per sentence. Beyond them, first alternatives are used.
const DEPTH_MAX: usize = 8;
const EXPANSIONS_MAX: usize = 120;
/// Large repetition counts: around the parsers' limits, and far beyond them.
const LARGE_COUNTS: [usize; 14] =
    [15, 30, 31, 33, 60, 63, 65, 99, 127, 129, 249, 601, 5000, 30_000];
/// The maximum number of bytes that repetitions add to a sentence.
const REPEATED_BYTES_MAX: usize = 200_000;

/// Counts accepted and rejected sentences. A grammar that has drifted from its parser only tests
/// the first error.
#[derive(Clone, Copy, Debug, Default)]
pub struct ParseCounts {
    /// Sentences without an error.
    pub accepted: usize,
    /// Sentences with an error.
    pub rejected: usize,
}

impl ParseCounts {
    pub(super) fn record(&mut self, is_accepted: bool) {
        self.accepted += usize::from(is_accepted);
        self.rejected += usize::from(!is_accepted);
    }
}

/// Runs a target on a small stack. The thread inherits the caller's name, which is printed on stack
/// overflow.
pub(super) fn on_small_stack(target: impl FnOnce(&mut ParseCounts) + Send) -> ParseCounts {
    let name = thread::current().name().unwrap_or("fuzz").to_owned();
    let mut counts = ParseCounts::default();
    thread::scope(|scope| {
        let builder = thread::Builder::new().name(name).stack_size(STACK_BYTES);
        let running = builder.spawn_scoped(scope, || target(&mut counts)).expect("a thread");
        running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    counts
}

/// Generates sentences, consuming one input byte per choice.
pub(super) struct SentenceGenerator<'a> {
    input: &'a [u8],
    grammars: &'a [&'a GrammarRules],
    /// The sentence so far. `None` ends an argument.
    sentence: Vec<Option<u8>>,
    expansions: usize,
    repeated_bytes: usize,
}

impl<'a> SentenceGenerator<'a> {
    pub(super) fn new(input: &'a [u8], grammars: &'a [&'a GrammarRules]) -> Self {
        Self { input, grammars, sentence: Vec::new(), expansions: 0, repeated_bytes: 0 }
    }

    /// Whether the input is used up.
    pub(super) fn is_done(&self) -> bool {
        self.input.is_empty()
    }

    /// A number below `count`, which is 256 at most.
    pub(super) fn choose(&mut self, count: usize) -> usize {
        self.input.split_off_first().map_or(0, |byte| usize::from(*byte) % count)
    }

    /// Generates a sentence as a list of arguments. One in four has a few corrupted bytes.
    pub(super) fn arguments(&mut self, template: &str) -> Vec<Vec<u8>> {
        (self.expansions, self.repeated_bytes) = (0, 0);
        self.sentence.clear();
        self.expand(template, 0);
        if self.choose(4) == 3 {
            (0..=self.choose(3)).for_each(|_| self.corrupt());
        }
        let arguments = self.sentence.split(Option::is_none);
        arguments.map(|argument| argument.iter().flatten().copied().collect()).collect()
    }

    /// Generates a sentence as a single string.
    pub(super) fn text(&mut self, template: &str) -> Vec<u8> {
        self.arguments(template).concat()
    }

    fn corrupt(&mut self) {
        let [at, from] = [(); 2].map(|()| self.choose(256) * self.sentence.len() / 256);
        let Some(other) = self.sentence.get(from).copied() else { return };
        match self.choose(5) {
            0 => self.sentence.truncate(at),
            1 => _ = self.sentence.remove(at),
            2 => self.sentence.insert(at, other),
            3 => self.sentence[at] = other,
            _ => self.sentence[at] = Some(self.choose(256) as u8),
        }
    }

    fn expand(&mut self, template: &str, depth: usize) {
        let (mut rest, mut count) = (template.chars(), None);
        while let Some(symbol) = rest.next() {
            match symbol {
                '‹' => {
                    let (name, after) = rest.as_str().split_once('›').expect("the name ends");
                    let alternative = self.alternative(name, depth);
                    self.expand(alternative, depth + 1);
                    rest = after.chars();
                }
                '⟦' => {
                    let (piece, after) = rest.as_str().split_once('⟧').expect("the piece ends");
                    count = Some(self.repeat(piece, count, depth));
                    rest = after.chars();
                }
                '∣' => self.sentence.push(None),
                _ => self.sentence.push(Some(u8::try_from(symbol).expect("a byte"))),
            }
        }
    }

    fn alternative(&mut self, name: &str, depth: usize) -> &'static str {
        let mut rules = self.grammars.iter().flat_map(|rules| rules.iter());
        let found = rules.find(|(known, _)| *known == name);
        let (_, alternatives) = found.unwrap_or_else(|| panic!("there is no rule {name}"));
        self.expansions += 1;
        let must_end = depth > DEPTH_MAX || self.expansions > EXPANSIONS_MAX;
        alternatives[if must_end { 0 } else { self.choose(alternatives.len()) }]
    }

    /// Repeats a piece `count` times, or as often as the input selects. Returns the count.
    fn repeat(&mut self, piece: &str, count: Option<usize>, depth: usize) -> usize {
        let wanted = count.unwrap_or_else(|| match self.choose(6) {
            5 => LARGE_COUNTS[self.choose(LARGE_COUNTS.len())],
            small => small % 3,
        });
        if wanted < LARGE_COUNTS[0] {
            (0..wanted).for_each(|_| self.expand(piece, depth));
            return wanted;
        }
        let start = self.sentence.len();
        self.expand(piece, depth);
        let once = self.sentence.split_off(start);
        let fitting = REPEATED_BYTES_MAX.saturating_sub(self.repeated_bytes) / once.len().max(1);
        // Closing brackets match the opening ones, even beyond the limit.
        let count = if count.is_some() && once.len() < 8 { wanted } else { wanted.min(fitting) };
        self.repeated_bytes += count * once.len();
        self.sentence.extend(once.repeat(count));
        count
    }
}
