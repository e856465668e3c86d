//! The client that runs inside the virtual machine of `tests/tests/server/vm.rs`. It writes keys
//! and reports acknowledgements on the console.
//!
//! ```text
//!  vm-guest write PORT COUNT    resumes after COUNT acknowledged commands per connection, and runs forever
//!  vm-guest check PORT COUNT    reads every cell and counts those that lost an acknowledged write
//! ```
//!
//! Each `ACKED` line leaves the machine before the next batch is sent, so power may be cut at any
//! time.

use std::{
    env,
    error::Error,
    io::{self, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cell_workload::{self, BATCH, CONNECTIONS},
    raw_client::{RawClient, encode},
};

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().collect();
    let [_, task, port, count] = args.as_slice() else {
        return Err("vm-guest write|check PORT COUNT".into());
    };
    let (address, count) = (SocketAddr::from(([127, 0, 0, 1], port.parse()?)), count.parse()?);
    let mut conns = Vec::new();
    for _ in 0..CONNECTIONS {
        conns.push(connect(address)?);
    }
    if task == "write" { write(&mut conns, count) } else { check(&mut conns, count) }
}

/// Connects, and waits until the server has finished loading.
fn connect(address: SocketAddr) -> io::Result<RawClient> {
    while TcpStream::connect(address).is_err() {
        thread::sleep(Duration::from_millis(20));
    }
    let mut conn = RawClient::connect(address);
    loop {
        conn.write(&encode(&[b"GET", b"?"]))?;
        match conn.reply()? {
            RespValue::Error(_) => thread::sleep(Duration::from_millis(20)),
            _ => return Ok(conn),
        }
    }
}

fn write(conns: &mut [RawClient], mut count: u64) -> Result<(), Box<dyn Error>> {
    let mut console = io::stdout();
    loop {
        for (connection, conn) in (0..).zip(&mut *conns) {
            for index in count..count + BATCH {
                let args = cell_workload::command(connection, index);
                conn.write(&encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()))?;
            }
        }
        for conn in &mut *conns {
            for _ in 0..BATCH {
                match conn.reply()? {
                    RespValue::Error(text) => {
                        return Err(format!("refused: {}", String::from_utf8_lossy(&text)).into());
                    }
                    _acknowledged => {}
                }
            }
        }
        count += BATCH;
        writeln!(console, "ACKED {count}")?;
        console.flush()?;
        rustix::termios::tcdrain(&console)?;
    }
}

fn check(conns: &mut [RawClient], count: u64) -> Result<(), Box<dyn Error>> {
    let mut console = io::stdout();
    let (mut cells, mut lost) = (0, 0);
    for (connection, conn) in (0..).zip(conns) {
        let readers: Vec<_> = (0..).zip(cell_workload::read_commands(connection)).collect();
        // Pipelined, because a round trip takes milliseconds under emulation.
        for readers in readers.chunks(100) {
            for (_, args) in readers {
                conn.write(&encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()))?;
            }
            for (cell, _) in readers {
                let found = conn.reply()?;
                cells += 1;
                if !cell_workload::is_valid_value(connection, *cell, &found, count, 2 * BATCH) {
                    lost += 1;
                    let found = format!("{found:?}");
                    writeln!(
                        console,
                        "LOST connection {connection} cell {cell}: {}",
                        &found[..found.len().min(60)]
                    )?;
                }
            }
        }
    }
    writeln!(console, "CHECKED cells={cells} lost={lost}")?;
    Ok(())
}
