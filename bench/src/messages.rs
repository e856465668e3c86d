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

use crate::client::{Client, Reply};
use crate::process;
use crate::report::{Report, Table, median};
use crate::server::{Program, Server};
use crate::setup::Setup;

/// Bytes of a message.
const PAYLOAD: [u8; 64] = [b'x'; 64];
/// The minimum number of messages published per batch.
const BATCH_MIN: usize = 16;
/// The minimum number of deliveries per batch.
const ARRIVING_MIN: usize = 1000;
/// Bytes read at once from a connection.
const READ_BYTES: usize = 64 << 10;
/// How long all subscribers may receive nothing before the run counts as hung.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// The number of clients that share the channels in the many-channels test.
const SHARERS: usize = 100;
/// Channels per SUBSCRIBE.
const NAMED_AT_ONCE: usize = 1000;
/// A generous allowance for this process's files other than connections.
const OTHER_FILES: u64 = 64;

/// Arguments of `messages`.
#[derive(clap::Args)]
pub(crate) struct Messages {
    #[command(flatten)]
    setup: Setup,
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
struct Passed {
    /// Messages delivered per second.
    rate: f64,
    /// Server CPU time per message, in microseconds.
    cpu_us: f64,
}

/// The subscriber connections.
struct Listeners {
    epoll: OwnedFd,
    streams: Vec<TcpStream>,
    incoming: Vec<u8>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &Messages) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = Report::new("Messages", setup.json.as_deref());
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
    report.say(&setup.describe(&programs));
    let mut table = Table::new(&["subscribers", "server", "K messages/s", "CPU us each"]);
    let servers = start(arguments, &programs)?;
    for count in arguments.subscribers.iter().copied() {
        let names = ["news".to_owned()];
        let mut passed: Vec<Vec<Passed>> = servers.iter().map(|_| Vec::new()).collect();
        for _ in 0..arguments.rounds {
            for (server, passed) in servers.iter().zip(&mut passed) {
                // They disconnect before those of the next server connect, because open files are
                // limited.
                let mut listeners = on_one_channel(server, count)?;
                passed.push(publish(server, &mut listeners, &names, count, arguments.seconds)?);
            }
        }
        for (server, passed) in servers.iter().zip(&passed) {
            table.row([vec![count.to_string()], cells(server, passed)].concat());
        }
    }
    report.table("subscribers", &table);
    if arguments.channels > 0 {
        report.table("channels", &many_channels(arguments, &start(arguments, &programs)?)?);
    }
    report.finish()
}

/// Measures many channels with one subscriber each.
fn many_channels(arguments: &Messages, servers: &[Server]) -> Result<Table> {
    let names: Vec<String> =
        (0..arguments.channels).map(|number| format!("channel:{number:07}")).collect();
    let mut subjects = Vec::new();
    for server in servers {
        let mut clients: Vec<Client> =
            (0..SHARERS).map(|_| server.client()).collect::<Result<_>>()?;
        let before = server.resident_bytes()?;
        for (client, share) in clients.iter_mut().zip(names.chunks(names.len().div_ceil(SHARERS))) {
            share.chunks(NAMED_AT_ONCE).try_for_each(|names| subscribe(client, names))?;
        }
        let bytes = server.resident_bytes()?.saturating_sub(before) / names.len() as u64;
        subjects.push((server, Listeners::of(clients)?, bytes, Vec::new()));
    }
    for _ in 0..arguments.rounds {
        for (server, listeners, _, passed) in &mut subjects {
            passed.push(publish(server, listeners, &names, 1, arguments.seconds)?);
        }
    }
    let mut table =
        Table::new(&["channels", "server", "K messages/s", "CPU us each", "bytes a subscription"]);
    for (server, _, bytes, passed) in &subjects {
        table.row(
            [vec![names.len().to_string()], cells(server, passed), vec![bytes.to_string()]]
                .concat(),
        );
    }
    Ok(table)
}

/// A server's name and the medians of its rounds.
fn cells(server: &Server, passed: &[Passed]) -> Vec<String> {
    let rate = median(passed.iter().map(|passed| passed.rate / 1000.0));
    let cpu_us = median(passed.iter().map(|passed| passed.cpu_us));
    vec![server.name.clone(), format!("{rate:.0}"), format!("{cpu_us:.2}")]
}

fn start(arguments: &Messages, programs: &[Program]) -> Result<Vec<Server>> {
    programs.iter().map(|program| arguments.setup.start(program)).collect()
}

fn on_one_channel(server: &Server, count: usize) -> Result<Listeners> {
    let mut clients: Vec<Client> = (0..count).map(|_| server.client()).collect::<Result<_>>()?;
    clients.iter_mut().try_for_each(|client| subscribe(client, &["news".to_owned()]))?;
    Listeners::of(clients)
}

fn subscribe(client: &mut Client, names: &[String]) -> Result<()> {
    let mut request = Vec::new();
    let words: Vec<&[u8]> =
        [&b"SUBSCRIBE"[..]].into_iter().chain(names.iter().map(String::as_bytes)).collect();
    encode_into(&mut request, words);
    client.send(&request)?;
    for _ in names {
        ensure!(matches!(client.reply()?, Reply::Array(Some(_))), "no subscription");
    }
    Ok(())
}

/// Publishes for this long, each time to a random channel of `names`, which has `each` subscribers.
fn publish(
    server: &Server,
    listeners: &mut Listeners,
    names: &[String],
    each: usize,
    seconds: f64,
) -> Result<Passed> {
    let (mut client, mut rng) = (server.client()?, Rng::with_seed(7));
    let batch = (ARRIVING_MIN / each).max(BATCH_MIN);
    let (cpu, begun, mut messages) = (server.run_seconds()?, Instant::now(), 0);
    while begun.elapsed().as_secs_f64() < seconds {
        let (mut requests, mut arriving) = (Vec::new(), 0);
        for _ in 0..batch {
            let name = names[rng.usize(..names.len())].as_bytes();
            encode_into(&mut requests, [&b"PUBLISH"[..], name, &PAYLOAD]);
            let mut message = Vec::new();
            encode_into(&mut message, [&b"message"[..], name, &PAYLOAD]);
            arriving += each * message.len();
        }
        client.send(&requests)?;
        listeners.hear(arriving)?;
        for _ in 0..batch {
            let reply = client.reply()?;
            ensure!(
                reply == Reply::Integer(each as i64),
                "a message reached {reply:?} subscribers of {each}"
            );
        }
        messages += batch * each;
    }
    let (seconds, cpu) = (begun.elapsed().as_secs_f64(), server.run_seconds()? - cpu);
    Ok(Passed { rate: messages as f64 / seconds, cpu_us: cpu * 1e6 / messages as f64 })
}

impl Listeners {
    fn of(clients: Vec<Client>) -> Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let streams: Vec<TcpStream> = clients.into_iter().map(Client::into_stream).collect();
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
    fn hear(&mut self, bytes: usize) -> Result<()> {
        let (mut heard, mut events) = (0, Vec::with_capacity(self.streams.len().clamp(1, 1024)));
        while heard < bytes {
            let ready = retry_on_intr(|| {
                epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&SILENCE_MAX))
            })?;
            ensure!(
                ready > 0,
                "{} of {bytes} bytes have not come for {} s",
                bytes - heard,
                SILENCE_MAX.tv_sec
            );
            for event in events.drain(..) {
                let stream = &mut self.streams[event.data.u64() as usize];
                match stream.read(&mut self.incoming) {
                    Ok(0) => anyhow::bail!("the server closed the connection of a subscriber"),
                    Ok(read) => heard += read,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => {
                        return Err(error).context("cannot read from a subscriber's connection");
                    }
                }
            }
        }
        ensure!(heard == bytes, "{heard} bytes have come in place of {bytes}");
        Ok(())
    }
}
