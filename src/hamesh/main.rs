//! The `hamesh` binary: the commands that an operator runs. `hamesh run` starts [`hamesh_process`].

mod cli;
mod doctor;
mod setup;

use std::panic;
use std::process::{ExitCode, abort, exit};

fn main() -> ExitCode {
    // A panic on any thread aborts, so that a partly failed daemon cannot keep a VIP.
    // `panic = "abort"` alone would not cover the profile that the tests use.
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // Exits quietly if the output is piped into a program such as `head`.
        let message = info
            .payload()
            .downcast_ref::<String>()
            .map_or("", String::as_str);
        if message.starts_with("failed printing to std") && message.contains("Broken pipe") {
            exit(1);
        }

        default_hook(info);
        abort();
    }));

    cli::main()
}
