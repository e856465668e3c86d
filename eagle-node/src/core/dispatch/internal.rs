//! Internal writes, which a core executes as part of a node command and not on a client's request.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{call::DbId, error::Error};

use super::execute::Caller;
use crate::{
    core::{
        Core,
        dispatch::context::{RequestContext, Terms},
    },
    origin::Now,
    table,
};

impl Core {
    /// Executes a write on this core's keys if there is memory for it, and drops the reply. A
    /// caller that needs durability must wait for it ([`Core::report_synced`]).
    ///
    /// # Errors
    ///
    /// There is no memory.
    pub fn write_unasked(&mut self, args: Args<'_>, db: DbId, now: Now) -> Result<(), Error> {
        let spec = table::named("set");
        debug_assert!(args.get(0).is_some_and(|name| name == b"SET"));
        self.admit(args.bytes_len())?;
        let key = Some(self.key_at(args, 1).hashed);
        let terms = Terms { key, ..Terms::plain(spec, db, Protocol::Resp2) };
        let context = RequestContext { terms, args, room: self.sessions.output_limit.bytes(), now };
        let _ = self.execute(Caller::NODE, &context, false, &mut Vec::new());
        Ok(())
    }

    /// Deletes a key of this core.
    pub fn delete_unasked(&mut self, key: &[u8], now: Now) {
        let spec = table::named("del");
        let words: OwnedArgs = [b"DEL", key].into_iter().collect();
        let key = Some(self.key(key).hashed);
        let terms = Terms { key, ..Terms::plain(spec, DbId(0), Protocol::Resp2) };
        let context = RequestContext { terms, args: words.as_args(), room: usize::MAX, now };
        let _ = self.execute(Caller::NODE, &context, false, &mut Vec::new());
    }
}
