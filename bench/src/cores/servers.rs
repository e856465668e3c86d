//! The servers of one measurement: a standalone server, a primary with a replica, or a group.

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::loads::{KEYS, ServerTopology, VALUE_BYTES};
use super::measurement::check_interrupt;
use crate::client::info_field;
use crate::generator::LoadGenerator;
use crate::handover::group::{BUS_PORTS, wait_until};
use crate::measure::write_keys;
use crate::process::CpuId;
use crate::server::{BenchServer, ServerProgram, create_server_dir};

/// Running servers that are in sync. Dropping it kills them, because a server cannot shut down
/// while its virtual clock stands still.
pub(super) struct ServerSet(Vec<BenchServer>);

impl ServerSet {
    /// Starts each server on the next set of CPUs.
    pub(super) fn start<'a>(
        program: &ServerProgram,
        topology: ServerTopology,
        cpu_sets: impl Iterator<Item = &'a [CpuId]>,
    ) -> Result<Self> {
        let (mut servers, first_bus_port) = (Self(Vec::new()), fastrand::u16(BUS_PORTS));
        for (cpus, bus_port) in cpu_sets.take(topology.servers()).zip(first_bus_port..) {
            let group = format!("--failover-group main --cluster-port {bus_port}");
            let options = match (topology, servers.0.first().map(|primary| primary.address)) {
                (ServerTopology::Replica, Some(primary)) => {
                    format!("--replicaof {} {}", primary.ip(), primary.port())
                }
                (ServerTopology::FailoverGroup, Some(primary)) => {
                    format!("{group} --cluster-join {primary}@{first_bus_port}")
                }
                (ServerTopology::FailoverGroup, None) => group,
                _ => String::new(),
            };
            let mut program = program.clone();
            program.arguments.extend(options.split_whitespace().map(String::from));
            // Many shards on one CPU may take longer than `BenchServer::start` waits.
            servers.0.push(BenchServer::launch(&program, cpus, create_server_dir(None)?)?);
            servers.wait_for_info(servers.0.len() - 1, "loading", "0")?;
        }
        match topology {
            ServerTopology::Standalone => {
                let mut generator = LoadGenerator::connect(servers.primary().address, 1)?;
                let keys: Vec<u32> = (0..KEYS).collect();
                write_keys(&mut generator, &keys, |_| VALUE_BYTES, None, keys.len())?;
            }
            ServerTopology::Replica => servers.wait_for_info(1, "master_link_status", "up")?,
            ServerTopology::FailoverGroup => {
                servers.wait_for_info(0, "eagle_replicas_in_sync", "2")?;
            }
        }
        Ok(servers)
    }

    pub(super) fn primary(&self) -> &BenchServer {
        &self.0[0]
    }

    /// A replica, or else the only server.
    pub(super) fn last(&self) -> &BenchServer {
        &self.0[self.0.len() - 1]
    }

    fn wait_for_info(&mut self, index: usize, field: &str, value: &str) -> Result<()> {
        let server = &mut self.0[index];
        wait_until(&format!("INFO has {field}:{value}"), || {
            check_interrupt()?;
            ensure!(!server.has_exited()?, "a server ended at start:\n{}", server.output());
            let info = server.client().and_then(|mut client| client.call(&["INFO"])?.text());
            Ok(info.is_ok_and(|info| info_field(&info, field) == Some(value)))
        })
    }
}

impl Drop for ServerSet {
    fn drop(&mut self) {
        for server in &mut self.0 {
            if let (Ok(false), Some(pid)) =
                (server.has_exited(), Pid::from_raw(server.pid() as i32))
            {
                // An error means that it has just exited.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}
