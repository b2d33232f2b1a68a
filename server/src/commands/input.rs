//! A data file or script from a path or a pipe, which may be compressed and can be read repeatedly.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use quorate_sqlite::scratch_directory;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tempfile::SpooledTempFile;

use crate::output::progress::Progress;

/// The first bytes of an SQLite database.
pub(crate) const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";
/// A preview keeps this much of a pipe in memory, and the rest in a temporary file.
const KEPT_IN_MEMORY_BYTES: usize = 4 * 1024 * 1024;
/// The silence of a pipe at which [`Pass::Impatient`] gives up.
const PAUSE: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

pub(crate) type Reader = Box<dyn Read + Send>;

/// The encoding of an input that has no byte order mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum TextEncoding {
    #[default]
    Utf8,
    /// Like UTF-8, but the strings of a dump may have any bytes, which are stored as they are.
    Raw,
    Other(&'static Encoding),
}

impl TextEncoding {
    pub(crate) fn parse(label: &str) -> Result<Self, String> {
        match Encoding::for_label_no_replacement(label.as_bytes()) {
            Some(encoding) if encoding == UTF_8 => Ok(Self::Utf8),
            Some(encoding) => Ok(Self::Other(encoding)),
            None if label == "raw" => Ok(Self::Raw),
            None => {
                Err("expected a name such as windows-1252, macintosh, utf-16le or shift_jis".into())
            }
        }
    }

    /// Takes a part of [`Input::text`] as a string.
    ///
    /// # Errors
    /// The input has another encoding. The message is a predicate, such as "is not UTF-8".
    pub(crate) fn check(self, bytes: &[u8]) -> Result<&str, String> {
        let text = str::from_utf8(bytes).map_err(
            |_| "is not UTF-8; name the file's encoding, for example with --encoding windows-1252",
        )?;
        match self {
            // The decoder writes this character for bytes that the encoding does not have.
            Self::Other(encoding)
                if encoding.output_encoding() != UTF_8 && text.contains('\u{fffd}') =>
            {
                Err(format!("is not valid {}; name another --encoding", encoding.name()))
            }
            _ => Ok(text),
        }
    }
}

/// Fails, as [`TextEncoding::check`] does, if `line` has a NUL byte.
pub(crate) fn check_not_binary(line: &[u8]) -> Result<(), String> {
    if line.starts_with(SQLITE_MAGIC) {
        return Err(
            "begins an SQLite database; load it with `quorate db create NAME --from FILE` \
                    or `quorate restore`"
                .into(),
        );
    }
    match line.contains(&0) {
        true => {
            Err("contains a NUL byte, so the file is not UTF-8 text; for UTF-16 without a byte \
                     order mark, use --encoding utf-16le or utf-16be"
                .into())
        }
        false => Ok(()),
    }
}

/// One reading of an input from its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pass {
    /// Another pass follows, for which the bytes of a pipe are kept.
    Preview,
    /// A preview that ends early if a pipe pauses, or is still open at this time.
    Impatient(Instant),
    Last,
}

/// An open input. Its clones share the position.
#[derive(Clone)]
pub(crate) struct Input {
    /// The path, or "standard input".
    pub(crate) name: String,
    pub(crate) encoding: TextEncoding,
    source: Arc<Source>,
}

struct Source {
    file: File,
    /// The bytes to read, if `file` is a regular file.
    extent: Option<Range<u64>>,
    pipe: Mutex<Pipe>,
    /// How far the current pass has read.
    position: AtomicU64,
}

struct Pipe {
    kept: SpooledTempFile,
    kept_bytes: u64,
    /// A terminal can be read again after its end, and would block.
    has_ended: bool,
    has_paused: bool,
}

impl Input {
    /// Opens `path`, or standard input if it is `-`.
    pub(crate) fn open(path: &Path, encoding: TextEncoding) -> Result<Self, String> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
        let open = || {
            let mut file = match is_stdin {
                true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
                false => File::open(path)?,
            };
            let metadata = file.metadata()?;
            if metadata.is_dir() {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            let start = metadata.is_file().then(|| file.stream_position()).transpose()?;
            let kept = SpooledTempFile::new_in(KEPT_IN_MEMORY_BYTES, scratch_directory());
            let pipe = Pipe { kept, kept_bytes: 0, has_ended: false, has_paused: false };
            let extent = start.map(|start| start..metadata.len());
            io::Result::Ok(Source { file, extent, pipe: pipe.into(), position: 0.into() })
        };
        let source = open().map_err(|error| format!("cannot read {name}: {error}"))?;
        Ok(Self { name, encoding, source: Arc::new(source) })
    }

    /// The file, if all of it is the input and it starts with `magic` without being decompressed.
    pub(crate) fn plain_file(&self, magic: &[u8]) -> Option<File> {
        let (Source { file, extent, .. }, mut head) = (&*self.source, vec![0; magic.len()]);
        extent.as_ref().filter(|extent| extent.start == 0)?;
        file.read_exact_at(&mut head, 0).ok().filter(|()| head == magic)?;
        file.try_clone().ok()
    }

    /// The decompressed bytes.
    pub(crate) fn bytes(&self, pass: Pass) -> Result<Reader, String> {
        let raw = |pass| RawReader { source: Arc::clone(&self.source), pass, offset: 0 };
        let mut magic = Vec::new();
        raw(Pass::Preview).take(4).read_to_end(&mut magic).map_err(|error| error.to_string())?;
        let unsupported = |kind, advice| Err(format!("the file is {kind}; {advice}"));
        match magic[..] {
            [0x1f, 0x8b, ..] => {
                Ok(Box::new(Explained(flate2::read::MultiGzDecoder::new(raw(pass)))))
            }
            [0x28, 0xb5, 0x2f, 0xfd] => {
                let decoder = zstd::Decoder::new(raw(pass)).map_err(|error| error.to_string())?;
                Ok(Box::new(Explained(decoder)))
            }
            [0xfd, b'7', b'z', b'X'] => {
                unsupported("compressed with xz", "pipe it through `xz -dc`")
            }
            [b'B', b'Z', b'h', b'1'..=b'9'] => {
                unsupported("compressed with bzip2", "pipe it through `bzip2 -dc`")
            }
            [b'P', b'K', 3, 4] | [0xd0, 0xcf, 0x11, 0xe0] => unsupported(
                "a workbook or a ZIP archive",
                "save the sheet as CSV, or pipe the archive through `unzip -p`",
            ),
            _ => Ok(Box::new(raw(pass))),
        }
    }

    /// The text as UTF-8, which the caller must [check](TextEncoding::check).
    pub(crate) fn text(&self, pass: Pass) -> Result<Reader, String> {
        let encoding = if let TextEncoding::Other(it) = self.encoding { Some(it) } else { None };
        let mut decoder = DecodeReaderBytesBuilder::new();
        decoder.encoding(encoding).bom_override(true).strip_bom(true).utf8_passthru(true);
        Ok(Box::new(decoder.build(self.bytes(pass)?)))
    }

    /// A progress line for [`Self::position`].
    pub(crate) fn progress(&self, activity: &'static str) -> Progress {
        let extent = self.source.extent.as_ref();
        Progress::new(activity, extent.map(|extent| extent.end.saturating_sub(extent.start)))
    }

    /// The number of bytes that the current pass has read, before decompression.
    pub(crate) fn position(&self) -> u64 {
        self.source.position.load(Ordering::Relaxed)
    }

    /// Whether a [`Pass::Impatient`] has ended early.
    pub(crate) fn has_paused(&self) -> bool {
        self.source.pipe().has_paused
    }

    /// Whether further bytes have yet to be written to the pipe.
    pub(crate) fn is_drained(&self) -> bool {
        self.source.extent.is_none()
            && self.position() >= self.source.pipe().kept_bytes
            && rustix::io::ioctl_fionread(&self.source.file).unwrap_or(0) == 0
    }
}

impl Source {
    fn pipe(&self) -> MutexGuard<'_, Pipe> {
        self.pipe.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct RawReader {
    source: Arc<Source>,
    pass: Pass,
    offset: u64,
}

impl RawReader {
    fn read_pipe(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let (mut file, mut pipe) = (&self.source.file, self.source.pipe());
        if self.offset < pipe.kept_bytes {
            pipe.kept.seek(SeekFrom::Start(self.offset))?;
            return pipe.kept.read(buffer);
        }
        if pipe.has_ended || buffer.is_empty() {
            return Ok(0);
        }
        if let Pass::Impatient(deadline) = self.pass {
            pipe.has_paused = pipe.has_paused
                || Instant::now() > deadline
                || poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&PAUSE))? == 0;
            if pipe.has_paused {
                return Ok(0);
            }
        }
        let read = file.read(buffer)?;
        pipe.has_ended = read == 0;
        if self.pass != Pass::Last {
            pipe.kept.seek(SeekFrom::End(0))?;
            pipe.kept.write_all(&buffer[..read]).map_err(|error| {
                let directory = scratch_directory();
                io::Error::other(format!(
                    "cannot write to {} (TMPDIR): {error}",
                    directory.display()
                ))
            })?;
            pipe.kept_bytes += read as u64;
        }
        Ok(read)
    }
}

impl Read for RawReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &self.source.extent {
            Some(extent) => self.source.file.read_at(buffer, extent.start + self.offset)?,
            None => self.read_pipe(buffer)?,
        };
        self.offset += read as u64;
        self.source.position.store(self.offset, Ordering::Relaxed);
        Ok(read)
    }
}

/// A decompressor whose errors, such as "unexpected end of file", say what they mean.
struct Explained<R>(R);

impl<R: Read> Read for Explained<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            let message = format!("the compressed file is truncated or damaged ({error})");
            io::Error::new(error.kind(), message)
        })
    }
}

#[cfg(test)]
impl Input {
    /// An input with this content.
    pub(crate) fn of(content: impl AsRef<[u8]>, encoding: TextEncoding) -> Self {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        Self::open(file.path(), encoding).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;
    use std::time::Duration;

    use super::*;

    fn text(input: &Input, pass: Pass) -> Result<String, String> {
        io::read_to_string(input.text(pass)?).map_err(|error| error.to_string())
    }

    #[test]
    fn compression_and_byte_order_marks_do_not_change_the_text() {
        let utf16 = Vec::from_iter("\u{feff}größe\n".encode_utf16().flat_map(u16::to_le_bytes));
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&utf16).unwrap();
        let (gzip, zstd) = (gzip.finish().unwrap(), zstd::encode_all(&utf16[..], 1).unwrap());
        for content in ["\u{feff}größe\n".as_bytes(), &utf16, &gzip, &zstd] {
            assert_eq!(
                text(&Input::of(content, TextEncoding::Utf8), Pass::Last).unwrap(),
                "größe\n"
            );
        }
        for content in [gzip, zstd] {
            let cut = Input::of(&content[..content.len() - 1], TextEncoding::Utf8);
            assert!(text(&cut, Pass::Last).unwrap_err().contains("truncated"));
        }
        let western = Input::of(b"gr\xf6\xdfe \x80", TextEncoding::parse("cp1252").unwrap());
        assert_eq!(text(&western, Pass::Last).unwrap(), "größe €");
    }

    #[test]
    fn pipe_is_read_again_after_a_preview() {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/dev/fd/{}", reader.as_raw_fd());
        let input = Input::open(Path::new(&path), TextEncoding::Utf8).unwrap();
        writer.write_all(b"first ").unwrap();
        let deadline = Instant::now() + Duration::from_secs(600);
        assert_eq!(text(&input, Pass::Impatient(deadline)).unwrap(), "first ");
        assert!(input.has_paused());
        writer.write_all(b"second").unwrap();
        drop(writer);
        assert_eq!(text(&input, Pass::Last).unwrap(), "first second");
    }
}
