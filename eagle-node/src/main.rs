//! The `eagle-node` binary. [`eagle_node::tool`] has its command line.

fn main() -> std::process::ExitCode {
    eagle_node::os::crash::install_reporter();
    eagle_node::tool::run()
}
