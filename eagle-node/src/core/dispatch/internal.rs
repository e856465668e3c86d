//! Internal writes, which a core executes on its own behalf (as for `DEBUG POPULATE`), and not on a
//! client's request.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{call::DbId, error::Error};

use super::execute::CommandCaller;
use crate::{
    core::{
        Core,
        dispatch::context::{RequestContext, RequestMeta, RequestScope},
    },
    origin::TurnTime,
    table,
};

impl Core {
    /// Executes a write on this core's keys if there is memory for it, and drops the reply. A
    /// caller that needs durability must wait for it ([`Core::report_synced_in_window`]).
    ///
    /// # Errors
    ///
    /// There is no memory.
    pub fn write_internal(&mut self, args: Args<'_>, db: DbId, now: TurnTime) -> Result<(), Error> {
        let spec = table::spec_by_name("set");
        debug_assert!(args.get(0).is_some_and(|name| name == b"SET"));
        self.admit_write(args.bytes_len(), RequestScope::Client)?;
        let first_key = Some(self.key_at(args, 1).hashed);
        let meta = RequestMeta { first_key, ..RequestMeta::plain(spec, db, Protocol::Resp2) };
        let context =
            RequestContext { meta, args, reply_bytes_max: self.sessions.output_limit.bytes(), now };
        // `false`: it is not refused for lack of memory, which was checked above.
        let _ = self.execute(CommandCaller::NODE, &context, false, &mut Vec::new());
        Ok(())
    }

    /// Deletes a key of this core.
    pub fn delete_internal(&mut self, first_key: &[u8], now: TurnTime) {
        let spec = table::spec_by_name("del");
        let args: OwnedArgs = [b"DEL", first_key].into_iter().collect();
        let first_key = Some(self.hash_key(first_key).hashed);
        let meta = RequestMeta { first_key, ..RequestMeta::plain(spec, DbId(0), Protocol::Resp2) };
        let context =
            RequestContext { meta, args: args.as_args(), reply_bytes_max: usize::MAX, now };
        let _ = self.execute(CommandCaller::NODE, &context, false, &mut Vec::new());
    }
}
