//! Dispatch of `HIMPORT SET` to the shard that executes it.
//!
//! `HIMPORT SET key fieldset value ...` stores a hash. A *fieldset* is a named list of fields that
//! the connection has prepared with `HIMPORT PREPARE`.

use eagle_resp::OwnedArgs;

use crate::{
    core::{Core, connection::Session, dispatch::context::DispatchFlow},
    engine::request::RequestContext,
    origin::CoreId,
};

impl Core {
    /// `HIMPORT SET`: appends the fieldset's names after the values, and dispatches the command.
    #[cold]
    pub(super) fn import_hash(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        owner: CoreId,
    ) -> DispatchFlow {
        let values = context.args.len() - 4;
        let error = match session.fieldsets.get(&context.args[3]) {
            None => "ERR no such fieldset",
            Some(fields) if fields.len() != values => "ERR value count does not match the fieldset",
            Some(fields) => {
                let names = fields.iter().map(|field| &**field);
                let args: OwnedArgs = context.args.iter().chain(names).collect();
                let mut context = RequestContext { args: args.as_args(), ..context };
                return self.run_data_command(session, &mut context, owner);
            }
        };
        session.reply_error(error)
    }
}
