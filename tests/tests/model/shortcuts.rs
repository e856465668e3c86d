//! Commands that reuse earlier work give the same results as on a new value.

use crate::write_costs::CostFixture;

struct ShortcutFixture {
    target: CostFixture,
    rng: fastrand::Rng,
}

impl ShortcutFixture {
    fn new(setup: &str) -> Self {
        let mut fixture = Self { target: CostFixture::new(), rng: fastrand::Rng::with_seed(1) };
        fixture.run(setup);
        fixture
    }

    /// Runs commands that `;` separates, and returns their replies.
    fn run(&mut self, lines: &str) -> Vec<Vec<u8>> {
        lines.split(';').map(|line| self.target.request(line)).collect()
    }

    /// One of the templates, with a number below `limit` for each `#`.
    fn draw(&mut self, templates: &[&str], limit: u32) -> String {
        let mut text = templates[self.rng.usize(..templates.len())].to_owned();
        while text.contains('#') {
            text = text.replacen('#', &self.rng.u32(..limit).to_string(), 1);
        }
        text
    }

    fn change(&mut self, templates: &[&str], limit: u32) {
        let lines = self.draw(templates, limit);
        self.run(&lines);
    }

    /// Compares the replies with the keys `old` and `new` in place of `@`.
    fn compare(&mut self, lines: &str) {
        let [old, new] = ["old", "new"].map(|key| self.run(&lines.replace('@', key)));
        assert!(old == new, "{lines}");
    }
}

#[test]
fn a_digest_answers_for_its_current_state() {
    // The digest is small and large in turns, and returns to earlier counts with other values.
    let mut fixture = ShortcutFixture::new("TDIGEST.CREATE old; TDIGEST.CREATE other");
    let many = format!("TDIGEST.ADD old{}", " #".repeat(500));
    let changes = [
        "TDIGEST.ADD old #",
        &many,
        &format!("TDIGEST.RESET old; {many}"),
        "TDIGEST.RESET old; TDIGEST.ADD old # #",
        "TDIGEST.MERGE old 1 other",
        "RENAME old swap; RENAME other old; RENAME swap other",
    ];
    for round in 0..100 {
        fixture.change(&changes, 1000);
        fixture.run(&format!("COPY old copy{round}"));
        let reads = "TDIGEST.QUANTILE @ 0.1 0.5; TDIGEST.CDF @ 300; TDIGEST.TRIMMED_MEAN @ 0 0.9";
        let expected = fixture.run(&reads.replace('@', &format!("copy{round}")));
        assert_eq!(fixture.run(&reads.replace('@', "old")), expected, "round {round}");
    }
}

#[test]
fn a_long_top_k_list_finds_its_items() {
    // The list fills, and then expels items. Its copy has no index yet.
    let mut fixture = ShortcutFixture::new("TOPK.RESERVE old 150 2000 4 0.9");
    let commands = ["TOPK.ADD @ # # # # # # # #", "TOPK.INCRBY @ # 3 # 9", "TOPK.QUERY @ # # # #"];
    for _ in 0..100 {
        fixture.run("COPY old new REPLACE");
        let line = fixture.draw(&commands, 400);
        fixture.compare(&format!("{line}; TOPK.LIST @ WITHCOUNT"));
    }
}

#[test]
fn a_merge_leaves_nothing_of_its_destination() {
    // Other weights change, add and empty pages of the destination.
    let mut fixture = ShortcutFixture::new("CMS.INITBYDIM old 3000 3; COPY old a; COPY old b");
    for _ in 0..60 {
        fixture.change(&["CMS.INCRBY a # 1 # 2 # 3", "CMS.INCRBY b # 7"], 1000);
        fixture.run("DEL new; CMS.INITBYDIM new 3000 3");
        let lines = fixture.draw(&["CMS.MERGE @ 2 a b WEIGHTS # #; DUMP @"], 3);
        fixture.compare(&lines);
    }
}

#[test]
fn a_write_reuses_only_a_current_search() {
    // Reads and writes of a few members alternate in a patched value. Its copy has no patches.
    let members: String = (0..100).map(|nth| format!(" {nth} member:{nth}")).collect();
    let mut fixture = ShortcutFixture::new(&format!("ZADD old{members}"));
    let commands = [
        "ZSCORE @ member:#",
        "ZREM @ member:# member:#",
        "ZINCRBY @ 0.# member:#",
        "ZINCRBY @ -# member:#",
        "ZADD @ # member:# ## member:#",
        "ZREMRANGEBYSCORE @ -inf -#",
    ];
    for _ in 0..1000 {
        fixture.run("ZRANGESTORE new old 0 -1");
        let line = fixture.draw(&commands, 5);
        fixture.compare(&format!("{line}; ZRANGE @ 0 -1 WITHSCORES"));
    }
}

#[test]
fn a_filter_takes_items_together_as_it_does_singly() {
    // Present items cancel the pages that they have prepared, among few and many changed ones.
    let mut fixture = ShortcutFixture::new("BF.RESERVE old 0.01 50000; COPY old new");
    for count in 1..30 {
        let items = fixture.draw(&[&" #".repeat(count)], 150);
        fixture.run(&format!("BF.MADD old{items}"));
        items.split_whitespace().for_each(|item| _ = fixture.run(&format!("BF.ADD new {item}")));
    }
    fixture.compare("DUMP @");
}
