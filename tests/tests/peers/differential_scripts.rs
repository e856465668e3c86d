//! Differential test of Lua: EagleDB and Redis 8.8 must reply with the same bytes to the scripts
//! that are generated from the grammar in `differential_scripts.txt`.

use std::collections::BTreeMap;

use eagle_tests::{first_seeds, process::ServerProcess, raw_client::RawClient};

const SCRIPTS_PER_SEED: usize = 1000;

/// Precedes each script. `show` keeps what a reply would lose: types, fractions, and all entries of
/// a table in the order of `pairs`.
const SHOW: &str = "local function show(...)
  local all = {...}
  for at = 1, select('#', ...) do
    local value, kind = all[at], type(all[at])
    if kind == 'table' then
      local entries, by_address = {}, false
      for key, element in pairs(value) do
        entries[#entries + 1] = show(key, element)
        by_address = by_address or type(key) == 'table' or type(key) == 'function'
      end
      -- The address of such a key decides the order.
      if by_address then table.sort(entries) end
      all[at] = '{' .. table.concat(entries, '; ') .. '}'
    elseif kind == 'number' then all[at] = ('%.17g'):format(value)
    elseif kind == 'string' then all[at] = '<' .. value .. '>'
    else all[at] = kind == 'boolean' and tostring(value) or kind end
  end
  return table.concat(all, ', ')
end";

/// The alternatives of each rule.
struct ScriptGrammar(BTreeMap<&'static str, Vec<&'static str>>);

impl ScriptGrammar {
    fn parse(text: &'static str) -> Self {
        let rules = text.split("\n\n").filter(|block| !block.starts_with('#')).map(|block| {
            let (name, lines) = block.split_once('\n').expect("a rule has alternatives");
            (name, lines.lines().flat_map(|line| line.trim().split(" | ")).collect())
        });
        Self(rules.collect())
    }

    fn generate(&self, rule: &str, rng: &mut fastrand::Rng) -> String {
        let mut parts = rng.choice(&self.0[rule]).expect("an alternative").split('$');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let name = self.0.keys().rfind(|name| part.starts_with(**name));
            let name = name.unwrap_or_else(|| panic!("no rule for ${part}"));
            text += &self.generate(name, rng);
            text += &part[name.len()..];
        }
        text
    }
}

#[test]
#[ignore = "needs Redis"]
fn generated_scripts_get_the_replies_of_redis() {
    // The seeds alternate between the protocols. Errors are compared too, but most scripts succeed.
    let redis = ServerProcess::redis8();
    let eagle = ServerProcess::eagledb(&["--shards", "2", "--pool", "none"]);
    let grammar = ScriptGrammar::parse(include_str!("differential_scripts.txt"));
    for seed in first_seeds(4, 0..100) {
        let (mut rng, mut failures) = (fastrand::Rng::with_seed(seed), 0);
        let mut conns = [&eagle, &redis].map(|server| RawClient::connect(server.address()));
        for conn in &mut conns {
            conn.call(&["HELLO", ["2", "3"][seed as usize % 2]]);
            conn.call(&["FLUSHALL"]);
        }
        for _ in 0..SCRIPTS_PER_SEED {
            let script = grammar.generate("script", &mut rng);
            let source = format!("{SHOW}\n{script}");
            let request = ["EVAL", &source, "2", "a", "b"].map(str::as_bytes);
            let [ours, theirs] =
                conns.each_mut().map(|conn| conn.call_raw(&request).escape_ascii().to_string());
            assert_eq!(ours, theirs, "EAGLE_SEED={seed}\n{script}");
            failures += usize::from(ours.starts_with('-'));
        }
        assert!(failures < SCRIPTS_PER_SEED / 2, "EAGLE_SEED={seed}: {failures} scripts failed");
    }
}
