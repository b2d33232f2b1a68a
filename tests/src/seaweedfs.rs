//! A SeaweedFS server as the S3 store of backups. Its bucket is called `backups`.

use std::path::Path;
use std::time::Duration;

use crate::{Lab, Process, eventually, tool_path};

/// The secret access key, which must appear in no log.
pub const S3_SECRET: &str = "secret-that-is-never-shown";
/// The environment of a client of the store.
pub const S3_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "testkey"),
    ("AWS_SECRET_ACCESS_KEY", S3_SECRET),
    ("AWS_REGION", "us-east-1"),
    ("AWS_ENDPOINT_URL", "http://127.0.0.1:8333"),
];
/// The bucket in SeaweedFS's own file API, which needs no signatures.
const BUCKET_FOLDER: &str = "http://127.0.0.1:8888/buckets/backups/";
/// Sized for a store that starts slowly on a busy machine.
const DEADLINE: Duration = Duration::from_secs(180);
/// Runs a program with the current directory as its `/tmp`. The program is opened first, in case it
/// is installed there.
///
/// The parts of a server talk through sockets in `/tmp` that are named only after their ports, so
/// servers in different network namespaces would otherwise use each other's metadata and volumes.
/// See `tests/upstream/seaweedfs-servers-share-grpc-sockets.sh`.
const WITH_PRIVATE_TMP: &str =
    r#"exec 3<"$0" && mount --bind . /tmp && cd /tmp && exec /proc/self/fd/3 "$@""#;

/// Starts the server in the lab's first namespace, and waits until it has the bucket.
#[must_use]
pub fn start_seaweedfs(lab: &Lab) -> Process {
    std::fs::create_dir(lab.path("weed")).expect("a directory");
    let mut command = lab.program_command(1, Path::new("unshare"));
    command.args(["-m", "sh", "-c", WITH_PRIVATE_TMP]).arg(tool_path("weed")).env_remove("TMPDIR");
    command.current_dir(lab.path("weed")).envs(S3_VARIABLES).args(
        "server -dir=. -ip=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=64 \
         -volume.max=50 -volume.minFreeSpace=0 -s3 -s3.port.iceberg=0 -ip.bind=0.0.0.0"
            .split_whitespace(),
    );
    let process = Process::spawn_logged(&mut command, &lab.path("weed.log"));
    let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    eventually("the bucket is created", DEADLINE, || {
        match lab.inside(1, || agent.post(BUCKET_FOLDER).send_empty().map(drop)) {
            Ok(()) | Err(ureq::Error::StatusCode(409)) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    });
    process
}
