//! Proxies for the connections between nodes, so that a fault can stall them in each direction.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex},
    thread,
};

use crate::connection::loopback;

/// A sender, a receiver, and whether it is the cluster bus between them.
pub(crate) type NodeLink = (usize, usize, bool);

#[derive(Default)]
struct LinkState {
    /// The links whose bytes are held back.
    cut: BTreeSet<NodeLink>,
    is_closed: bool,
}

type SharedLinkState = Arc<(Mutex<LinkState>, Condvar)>;

#[derive(Default)]
pub(crate) struct NodeLinks {
    state: SharedLinkState,
    ports: Vec<u16>,
}

impl NodeLinks {
    /// Opens a port for the connections of one node to a port of another, and returns it.
    pub(crate) fn add_proxy(&mut self, (from, to, is_bus): NodeLink, target: u16) -> u16 {
        let listener = TcpListener::bind(loopback(0)).expect("a free port");
        let (port, state) = (listener.local_addr().expect("an address").port(), self.state.clone());
        self.ports.push(port);
        thread::spawn(move || {
            let is_open = || !state.0.lock().expect("no proxy has panicked").is_closed;
            for near in listener.incoming().take_while(|_| is_open()).flatten() {
                let Ok(far) = TcpStream::connect(loopback(target)) else { continue };
                let (near, far) = (Arc::new(near), Arc::new(far));
                for (source, sink, from, to) in [(&near, &far, from, to), (&far, &near, to, from)] {
                    let (source, sink, state) = (source.clone(), sink.clone(), state.clone());
                    thread::spawn(move || forward(&source, &sink, (from, to, is_bus), &state));
                }
            }
        });
        port
    }

    /// Holds back the bytes of these links, and releases all others.
    pub(crate) fn cut(&self, links: impl IntoIterator<Item = NodeLink>) {
        self.state.0.lock().expect("no proxy has panicked").cut = links.into_iter().collect();
        self.state.1.notify_all();
    }
}

fn forward(mut source: &TcpStream, mut sink: &TcpStream, link: NodeLink, state: &SharedLinkState) {
    let (mut buffer, _) = (vec![0; 64 << 10], sink.set_nodelay(true));
    loop {
        let len = source.read(&mut buffer).unwrap_or(0);
        let guard = state.0.lock().expect("no proxy has panicked");
        drop(state.1.wait_while(guard, |state| state.cut.contains(&link)));
        if len == 0 {
            let _ = sink.shutdown(Shutdown::Write);
            return;
        }
        if sink.write_all(&buffer[..len]).is_err() {
            let _ = source.shutdown(Shutdown::Both);
            return;
        }
    }
}

impl Drop for NodeLinks {
    fn drop(&mut self) {
        self.state.0.lock().expect("no proxy has panicked").is_closed = true;
        self.cut([]);
        // Wakes the threads that accept.
        self.ports.iter().for_each(|port| drop(TcpStream::connect(loopback(*port))));
    }
}
