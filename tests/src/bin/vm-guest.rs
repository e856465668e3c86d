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

use eagle_resp::Value;
use eagle_tests::{
    cells::{self, BATCH, CONNECTIONS},
    wire::{Wire, encode},
};

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().collect();
    let [_, task, port, count] = words.as_slice() else {
        return Err("vm-guest write|check PORT COUNT".into());
    };
    let (address, count) = (SocketAddr::from(([127, 0, 0, 1], port.parse()?)), count.parse()?);
    let mut wires = Vec::new();
    for _ in 0..CONNECTIONS {
        wires.push(connect(address)?);
    }
    if task == "write" { write(&mut wires, count) } else { check(&mut wires, count) }
}

/// Connects, and waits until the server has finished loading.
fn connect(address: SocketAddr) -> io::Result<Wire> {
    while TcpStream::connect(address).is_err() {
        thread::sleep(Duration::from_millis(20));
    }
    let mut wire = Wire::connect(address);
    loop {
        wire.write(&encode(&[b"GET", b"?"]))?;
        match wire.reply()? {
            Value::Error(_) => thread::sleep(Duration::from_millis(20)),
            _ => return Ok(wire),
        }
    }
}

fn write(wires: &mut [Wire], mut count: u64) -> Result<(), Box<dyn Error>> {
    let mut console = io::stdout();
    loop {
        for (connection, wire) in (0..).zip(&mut *wires) {
            for index in count..count + BATCH {
                let words = cells::command(connection, index);
                wire.write(&encode(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()))?;
            }
        }
        for wire in &mut *wires {
            for _ in 0..BATCH {
                match wire.reply()? {
                    Value::Error(text) => {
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

fn check(wires: &mut [Wire], count: u64) -> Result<(), Box<dyn Error>> {
    let mut console = io::stdout();
    let (mut cells, mut lost) = (0, 0);
    for (connection, wire) in (0..).zip(wires) {
        let readers: Vec<_> = (0..).zip(cells::readers(connection)).collect();
        // Pipelined, because a round trip takes milliseconds under emulation.
        for readers in readers.chunks(100) {
            for (_, words) in readers {
                wire.write(&encode(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()))?;
            }
            for (cell, _) in readers {
                let found = wire.reply()?;
                cells += 1;
                if !cells::may_be(connection, *cell, &found, count, 2 * BATCH) {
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
