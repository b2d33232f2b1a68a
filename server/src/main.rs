//! The `quorate` binary. Its code is in the package's library, which Cargo can begin to compile while
//! the other crates are still being optimized. A binary would have to wait for them.
#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: quorate_system::Allocator = quorate_system::Allocator;

fn main() -> ExitCode {
    if cfg!(target_feature = "crt-static") {
        quorate_system::use_builtin_name_services();
    }
    quorate::run()
}
