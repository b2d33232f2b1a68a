//! Syncs and lost writes of a file that is being received.

use bytes::Bytes;
use quorate_raft::ids::{Index, Term};
use tempfile::TempDir;

use super::*;
use crate::UploadFile;
use quorate_sqlite::testing::open_plain;

const LOG: LogId = LogId(7);
const STAGE: StageId = StageId { term: Term(3), number: 2 };

/// The bytes of a valid copy.
fn content() -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    let (files, source) = (CopyFiles::new(dir.path()), dir.path().join("made.sqlite"));
    let conn = open_plain(&source);
    conn.execute_batch("CREATE TABLE t (k); INSERT INTO t VALUES (randomblob(20000))").unwrap();
    conn.close().unwrap();
    let mut upload = UploadFile::begin(&files, LOG, 9).unwrap();
    upload.write(&std::fs::read(&source).unwrap()).unwrap();
    upload.check().unwrap();
    std::fs::read(files.upload(LOG, 9)).unwrap()
}

/// A fully received file.
fn received(files: &CopyFiles, stage: Option<StageId>, content: &[u8]) -> IncomingFile {
    let (mut incoming, known) = begin(files, stage, content);
    assert!(known.is_empty(), "no partial file is left to resume");
    for (number, part) in (0_u64..).zip(content.chunks(4096)) {
        let (hash, data) = (*blake3::hash(part).as_bytes(), Bytes::copy_from_slice(part));
        let len = u32::try_from(part.len()).unwrap();
        incoming.write(number * 4096, len, hash, &ChunkData::Plain(data)).unwrap();
    }
    incoming
}

/// A fully received file whose background sync has failed.
fn unsynced(files: &CopyFiles, stage: Option<StageId>, content: &[u8]) -> IncomingFile {
    let mut incoming = received(files, stage, content);
    // Syncing `/dev/null` always fails.
    let dev_null = File::open("/dev/null").unwrap();
    incoming.flusher = Flusher::new(&dev_null, &incoming.dir).unwrap();
    incoming.flusher.flush();
    incoming
}

fn begin(files: &CopyFiles, stage: Option<StageId>, content: &[u8]) -> Resumed {
    let layout = ChunkLayout { bytes: content.len() as u64, chunk: 4096 };
    match stage {
        Some(stage) => IncomingFile::begin_stage(files, LOG, stage, layout).unwrap(),
        None => IncomingFile::begin(files, LOG, layout).unwrap(),
    }
}

#[test]
fn first_file_of_a_shard_is_durable_with_the_directories_above_it() {
    let content = content();
    let bytes = content.len() as u64;
    for stage in [Some(STAGE), None] {
        let dir = TempDir::new().unwrap();
        let files = CopyFiles::new(dir.path());
        let incoming = received(&files, stage, &content);
        let at = SqliteEngine::open(&incoming.path).unwrap().position();
        match stage {
            Some(stage) => incoming.finish_stage(bytes, stage).unwrap(),
            None => incoming.finish(bytes, at, Generation(2)).unwrap(),
        }
        let synced = crate::SYNCED.take();
        for created_in in [files.shard(LOG), files.shards(), dir.path().to_owned()] {
            assert!(synced.contains(&created_in), "{stage:?}: {created_in:?} is not in {synced:?}");
        }
    }
}

#[test]
fn file_is_discarded_after_a_failed_sync() {
    let content = content();
    let bytes = content.len() as u64;
    for stage in [Some(STAGE), None] {
        let dir = TempDir::new().unwrap();
        let files = CopyFiles::new(dir.path());
        let incoming = unsynced(&files, stage, &content);
        let at = Position { index: Index(2), term: Term(1) };
        let result = match stage {
            Some(stage) => incoming.finish_stage(bytes, stage),
            None => incoming.finish(bytes, at, Generation(2)),
        };
        assert!(matches!(result, Err(Fault::Io(_))), "{stage:?}: {result:?}");
        // The same holds for an abandoned transfer.
        drop(unsynced(&files, stage, &content));
        let (_, known) = begin(&files, stage, &content);
        assert!(known.is_empty(), "{stage:?}");
    }
}

#[test]
fn resumed_transfer_notices_a_chunk_that_has_kept_its_old_content() {
    let (old, new) = (content(), content());
    let dir = TempDir::new().unwrap();
    let files = CopyFiles::new(dir.path());
    let receive = |content: &[u8]| {
        let (mut incoming, _) = begin(&files, None, content);
        for (number, part) in (0_u64..).zip(content.chunks(4096)) {
            let (hash, data) = (*blake3::hash(part).as_bytes(), Bytes::copy_from_slice(part));
            incoming.write(number * 4096, 4096, hash, &ChunkData::Plain(data)).unwrap();
        }
        incoming
    };
    let finish = |incoming: IncomingFile| {
        incoming.finish(new.len() as u64, Position::default(), Generation(2))
    };
    drop(receive(&old));
    let incoming = receive(&new);
    let offset = (0..old.len()).rfind(|at| old[*at] != new[*at]).unwrap() / 4096 * 4096;
    incoming.file.write_metered(&old[offset..offset + 4096], offset as u64).unwrap();
    let result = finish(incoming);
    assert!(matches!(&result, Err(Fault::Io(text)) if text.contains("was lost")), "{result:?}");
    finish(receive(&new)).unwrap();
}
