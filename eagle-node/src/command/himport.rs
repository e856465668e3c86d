//! HIMPORT: bulk import of hashes that share their fields. The client sends the field names only
//! once.
//!
//! `HIMPORT SET` is executed by the shard of the key (`Core::import_hash`).

use std::collections::HashSet;

use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{NodeCall, NodeHandler},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("himport|discard", NodeHandler::Local(discard)),
    ("himport|discardall", NodeHandler::Local(discard_all)),
    ("himport|prepare", NodeHandler::Local(prepare)),
    ("himport|set", NodeHandler::HashImport),
];

fn prepare(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let fields: Vec<Box<[u8]>> = call.args.iter().skip(3).map(Box::from).collect();
    if fields.iter().collect::<HashSet<_>>().len() < fields.len() {
        return Err(Error::Message("ERR duplicate field name in fieldset"));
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
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn himport_uses_the_fieldset_of_its_connection() {
        // Covers keys on both cores, inside and outside a transaction. Other connections do not see
        // the fieldset.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(one, "HIMPORT PREPARE u name age"), "+OK\r\n");
        for key in ["a", "b", "c"] {
            assert_eq!(fixture.call(one, &format!("HIMPORT SET {key} u {key}{key} 7")), "+OK\r\n");
            let hash = fixture.call(other, &format!("HMGET {key} name age"));
            assert_eq!(hash, format!("*2\r\n$2\r\n{key}{key}\r\n$1\r\n7\r\n"));
            assert!(fixture.call(other, &format!("HIMPORT SET {key} u x 7")).starts_with("-ERR"));
        }
        for request in ["MULTI", "HIMPORT SET a u new 8", "HIMPORT SET b u new"] {
            fixture.call(one, request);
        }
        assert!(fixture.call(one, "EXEC").starts_with("*2\r\n+OK\r\n-ERR"));
        assert_eq!(fixture.call(other, "HGET a name"), "$3\r\nnew\r\n");
        assert_eq!(fixture.call(one, "RESET"), "+RESET\r\n");
        assert!(fixture.call(one, "HIMPORT SET a u x 7").starts_with("-ERR"));
    }
}
