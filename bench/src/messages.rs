//! `eagle-bench messages`: Pub/Sub throughput, CPU time per message, and memory per subscription.
//!
//! One client publishes. The others subscribe, either all to one channel or each to its own
//! channels. All messages have the same length, so subscribers only count bytes. The next batch is
//! published once the previous one has arrived everywhere, so no subscriber falls behind.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::retry_on_intr;

use crate::client::{BlockingClient, Reply};
use crate::process;
use crate::report::{BenchReport, ReportTable, median};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// Bytes of a message.
const PAYLOAD: [u8; 64] = [b'x'; 64];
/// The minimum number of messages published per batch.
const BATCH_MIN: usize = 16;
/// The minimum number of deliveries per batch.
const DELIVERIES_MIN: usize = 1000;
/// Bytes read at once from a connection.
const READ_BYTES: usize = 64 << 10;
/// How long all subscribers may receive nothing before the run counts as hung.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// The number of clients that share the channels in the many-channels test.
const CHANNEL_CLIENTS: usize = 100;
/// Channels per SUBSCRIBE.
const CHANNELS_PER_SUBSCRIBE: usize = 1000;
/// A generous allowance for this process's files other than connections.
const OTHER_FILES: u64 = 64;

/// Arguments of `messages`.
#[derive(clap::Args)]
pub(crate) struct MessagesArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Subscribers of one channel
    #[arg(long, value_delimiter = ',', default_value = "1,100,10000")]
    subscribers: Vec<usize>,
    /// Channels with one subscriber each; 0 skips this test
    #[arg(long, default_value_t = 1_000_000)]
    channels: usize,
    /// Seconds per round
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Rounds per server
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// The result of one round.
struct DeliveryResult {
    /// Messages delivered per second.
    rate: f64,
    /// Server CPU time per message, in microseconds.
    cpu_us: f64,
}

/// The subscriber connections.
struct SubscriberSet {
    epoll: OwnedFd,
    streams: Vec<TcpStream>,
    incoming: Vec<u8>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &MessagesArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Messages", setup.json.as_deref());
    setup.pin_generator()?;
    let files = process::raise_open_files_limit()?;
    let most = arguments.subscribers.iter().copied().max().unwrap_or(0);
    ensure!(
        files > most as u64 + OTHER_FILES,
        "only {files} files may be open: raise the limit (ulimit -Hn)"
    );
    let mut programs = setup.programs()?;
    for program in &mut programs {
        // The publisher and control connections come on top of the subscribers.
        program.arguments.extend(["--maxclients".to_owned(), (most + 100).to_string()]);
    }
    report.print_paragraph(&setup.describe(&programs));
    let mut table = ReportTable::new(&["subscribers", "server", "K messages/s", "CPU us each"]);
    let servers = start(arguments, &programs)?;
    for count in arguments.subscribers.iter().copied() {
        let names = ["news".to_owned()];
        let mut results: Vec<Vec<DeliveryResult>> = servers.iter().map(|_| Vec::new()).collect();
        for _ in 0..arguments.rounds {
            for (server, results) in servers.iter().zip(&mut results) {
                // They disconnect before those of the next server connect, because open files are
                // limited.
                let mut subscribers = on_one_channel(server, count)?;
                results.push(publish(server, &mut subscribers, &names, count, arguments.seconds)?);
            }
        }
        for (server, results) in servers.iter().zip(&results) {
            table.row([vec![count.to_string()], cells(server, results)].concat());
        }
    }
    report.table("subscribers", &table);
    if arguments.channels > 0 {
        report.table("channels", &many_channels(arguments, &start(arguments, &programs)?)?);
    }
    report.finish()
}

/// Measures many channels with one subscriber each.
fn many_channels(arguments: &MessagesArgs, servers: &[BenchServer]) -> Result<ReportTable> {
    let names: Vec<String> =
        (0..arguments.channels).map(|number| format!("channel:{number:07}")).collect();
    let mut subjects = Vec::new();
    for server in servers {
        let mut clients: Vec<BlockingClient> =
            (0..CHANNEL_CLIENTS).map(|_| server.client()).collect::<Result<_>>()?;
        let before = server.resident_bytes()?;
        for (client, share) in
            clients.iter_mut().zip(names.chunks(names.len().div_ceil(CHANNEL_CLIENTS)))
        {
            share.chunks(CHANNELS_PER_SUBSCRIBE).try_for_each(|names| subscribe(client, names))?;
        }
        let bytes = server.resident_bytes()?.saturating_sub(before) / names.len() as u64;
        subjects.push((server, SubscriberSet::new(clients)?, bytes, Vec::new()));
    }
    for _ in 0..arguments.rounds {
        for (server, subscribers, _, results) in &mut subjects {
            results.push(publish(server, subscribers, &names, 1, arguments.seconds)?);
        }
    }
    let mut table = ReportTable::new(&[
        "channels",
        "server",
        "K messages/s",
        "CPU us each",
        "bytes a subscription",
    ]);
    for (server, _, bytes, results) in &subjects {
        table.row(
            [vec![names.len().to_string()], cells(server, results), vec![bytes.to_string()]]
                .concat(),
        );
    }
    Ok(table)
}

/// A server's name and the medians of its rounds.
fn cells(server: &BenchServer, results: &[DeliveryResult]) -> Vec<String> {
    let rate = median(results.iter().map(|results| results.rate / 1000.0));
    let cpu_us = median(results.iter().map(|results| results.cpu_us));
    vec![server.name.clone(), format!("{rate:.0}"), format!("{cpu_us:.2}")]
}

fn start(arguments: &MessagesArgs, programs: &[ServerProgram]) -> Result<Vec<BenchServer>> {
    programs.iter().map(|program| arguments.setup.start(program)).collect()
}

fn on_one_channel(server: &BenchServer, count: usize) -> Result<SubscriberSet> {
    let mut clients: Vec<BlockingClient> =
        (0..count).map(|_| server.client()).collect::<Result<_>>()?;
    clients.iter_mut().try_for_each(|client| subscribe(client, &["news".to_owned()]))?;
    SubscriberSet::new(clients)
}

fn subscribe(client: &mut BlockingClient, names: &[String]) -> Result<()> {
    let mut request = Vec::new();
    let args: Vec<&[u8]> =
        [&b"SUBSCRIBE"[..]].into_iter().chain(names.iter().map(String::as_bytes)).collect();
    encode_into(&mut request, args);
    client.send(&request)?;
    for _ in names {
        ensure!(matches!(client.reply()?, Reply::Array(Some(_))), "no subscription");
    }
    Ok(())
}

/// Publishes for this long, each time to a random channel of `names`, which has `fanout`
/// subscribers.
fn publish(
    server: &BenchServer,
    subscribers: &mut SubscriberSet,
    names: &[String],
    fanout: usize,
    seconds: f64,
) -> Result<DeliveryResult> {
    let (mut client, mut rng) = (server.client()?, Rng::with_seed(7));
    let batch = (DELIVERIES_MIN / fanout).max(BATCH_MIN);
    let (cpu, started, mut messages) = (server.run_seconds()?, Instant::now(), 0);
    while started.elapsed().as_secs_f64() < seconds {
        let (mut requests, mut arriving) = (Vec::new(), 0);
        for _ in 0..batch {
            let name = names[rng.usize(..names.len())].as_bytes();
            encode_into(&mut requests, [&b"PUBLISH"[..], name, &PAYLOAD]);
            let mut message = Vec::new();
            encode_into(&mut message, [&b"message"[..], name, &PAYLOAD]);
            arriving += fanout * message.len();
        }
        client.send(&requests)?;
        subscribers.receive(arriving)?;
        for _ in 0..batch {
            let reply = client.reply()?;
            ensure!(
                reply == Reply::Integer(fanout as i64),
                "a message reached {reply:?} subscribers of {fanout}"
            );
        }
        messages += batch * fanout;
    }
    let (seconds, cpu) = (started.elapsed().as_secs_f64(), server.run_seconds()? - cpu);
    Ok(DeliveryResult { rate: messages as f64 / seconds, cpu_us: cpu * 1e6 / messages as f64 })
}

impl SubscriberSet {
    fn new(clients: Vec<BlockingClient>) -> Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let streams: Vec<TcpStream> =
            clients.into_iter().map(BlockingClient::into_stream).collect();
        for (number, stream) in streams.iter().enumerate() {
            stream.set_nonblocking(true)?;
            epoll::add(
                &epoll,
                stream,
                epoll::EventData::new_u64(number as u64),
                epoll::EventFlags::IN,
            )?;
        }
        Ok(Self { epoll, streams, incoming: vec![0; READ_BYTES] })
    }

    /// Waits until this many bytes have arrived on all connections together.
    fn receive(&mut self, bytes: usize) -> Result<()> {
        let (mut received, mut events) = (0, Vec::with_capacity(self.streams.len().clamp(1, 1024)));
        while received < bytes {
            let ready = retry_on_intr(|| {
                epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&SILENCE_MAX))
            })?;
            ensure!(
                ready > 0,
                "{} of {bytes} bytes have not come for {} s",
                bytes - received,
                SILENCE_MAX.tv_sec
            );
            for event in events.drain(..) {
                let stream = &mut self.streams[event.data.u64() as usize];
                match stream.read(&mut self.incoming) {
                    Ok(0) => anyhow::bail!("the server closed the connection of a subscriber"),
                    Ok(read) => received += read,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => {
                        return Err(error).context("cannot read from a subscriber's connection");
                    }
                }
            }
        }
        ensure!(received == bytes, "{received} bytes have come in place of {bytes}");
        Ok(())
    }
}
