//! The `eagle-node` binary. [`eagle_node::tool`] has its command line.

fn main() -> std::process::ExitCode {
    abort_on_panic();
    eagle_node::tool::run()
}

/// Makes a panic abort the process, even in builds that unwind. Recovery is well tested, and a node
/// that is missing a thread is worse than none.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::abort();
    }));
}
