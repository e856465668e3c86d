//! HIMPORT: bulk import of hashes that share their fields. The client sends the field names only
//! once.
//!
//! `HIMPORT SET` is executed by the shard of the key (`Core::import_hash`).

use std::collections::HashSet;

use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{NodeCall, NodeRun},
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("himport|discard", NodeRun::Here(discard)),
    ("himport|discardall", NodeRun::Here(discard_all)),
    ("himport|prepare", NodeRun::Here(prepare)),
    ("himport|set", NodeRun::Fields),
];

fn prepare(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let fields: Vec<Box<[u8]>> = call.args.iter().skip(3).map(Box::from).collect();
    if fields.iter().collect::<HashSet<_>>().len() < fields.len() {
        return Err(Error::Line("ERR duplicate field name in fieldset"));
    }
    call.session.fieldsets.insert(call.args[2].into(), fields);
    call.reply.ok();
    Ok(())
}

fn discard(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.fieldsets.remove(&call.args[2]);
    call.reply.ok();
    Ok(())
}

fn discard_all(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.fieldsets.clear();
    call.reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn a_hash_gets_the_fields_that_its_connection_has_named() {
        // Covers keys on both cores, inside and outside a transaction. Other connections do not see
        // the fieldset.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        assert_eq!(trial.ask(one, "HIMPORT PREPARE u name age"), "+OK\r\n");
        for key in ["a", "b", "c"] {
            assert_eq!(trial.ask(one, &format!("HIMPORT SET {key} u {key}{key} 7")), "+OK\r\n");
            let hash = trial.ask(other, &format!("HMGET {key} name age"));
            assert_eq!(hash, format!("*2\r\n$2\r\n{key}{key}\r\n$1\r\n7\r\n"));
            assert!(trial.ask(other, &format!("HIMPORT SET {key} u x 7")).starts_with("-ERR"));
        }
        for request in ["MULTI", "HIMPORT SET a u new 8", "HIMPORT SET b u new"] {
            trial.ask(one, request);
        }
        assert!(trial.ask(one, "EXEC").starts_with("*2\r\n+OK\r\n-ERR"));
        assert_eq!(trial.ask(other, "HGET a name"), "$3\r\nnew\r\n");
        assert_eq!(trial.ask(one, "RESET"), "+RESET\r\n");
        assert!(trial.ask(one, "HIMPORT SET a u x 7").starts_with("-ERR"));
    }
}
