//! The `quorate` binary. Its code is in the package's library, which Cargo can begin to compile while
//! the other crates are still being optimized. A binary would have to wait for them.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: quorate_io::Allocator = quorate_io::Allocator;

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        quorate_io::use_builtin_name_services();
    }
    quorate::run()
}
