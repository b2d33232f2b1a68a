//! A few seeds on real storage. Needs 64-bit Linux with glibc.

use std::process::Command;

#[test]
fn seeds_on_real_storage_pass_and_repeat_exactly() {
    let output =
        Command::new(std::env::var("CARGO_BIN_EXE_quorate-sim-storage").expect("Cargo sets it"))
            .args(["campaign", "--seeds", "0..4", "--profile", "disk", "--twice"])
            .output()
            .expect("the simulator starts");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    for counter in ["power-losses", "sectors-lost", "starts-interrupted", "audits"] {
        assert!(text.contains(&format!("storage-{counter} ")), "no {counter} in {text}");
    }
}
