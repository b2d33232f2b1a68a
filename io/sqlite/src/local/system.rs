//! The system calls of local reads, which need Linux 5.1.

pub use implementation::*;

#[cfg(target_os = "linux")]
mod implementation {
    use std::fs::File;
    use std::io::{IoSlice, IoSliceMut, Result};
    use std::mem::MaybeUninit;
    use std::os::fd::{BorrowedFd, OwnedFd};
    use std::path::Path;

    use quorate_raft::time::Time;
    use rustix::fs::{self, MemfdFlags, Mode, OFlags, SealFlags};
    use rustix::net::{
        self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags,
        SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
        SocketType,
    };
    use rustix::time::{ClockId, clock_gettime};

    const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(4));

    /// The time since the machine booted, including suspensions. All processes agree on it.
    pub(crate) fn now() -> Time {
        Time::ZERO + clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
    }

    /// Creates an anonymous file to share with readers.
    pub fn create_memory() -> Result<File> {
        Ok(fs::memfd_create("quorate", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?.into())
    }

    /// Forbids any change to `memory`, except through the mappings that exist.
    pub fn seal(memory: &File) -> Result<()> {
        let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::FUTURE_WRITE | SealFlags::SEAL;
        Ok(fs::fcntl_add_seals(memory, seals)?)
    }

    /// A descriptor that only names a file. Closing any other kind would release the POSIX locks that
    /// this process has on it.
    pub(crate) fn open_name(path: &Path) -> Result<File> {
        Ok(fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    /// Opens a connection that never blocks, even if the listener is stopped.
    pub(crate) fn connect(path: &Path) -> Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        net::connect(&socket, &SocketAddrUnix::new(path)?)?;
        Ok(socket)
    }

    pub(crate) fn send(socket: BorrowedFd, bytes: &[u8], files: &[BorrowedFd]) -> Result<usize> {
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(files)), "too many descriptors");
        Ok(net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
    }

    pub(crate) fn receive(socket: BorrowedFd, into: &mut [u8]) -> Result<(usize, Vec<File>)> {
        let (mut space, mut files) = ([MaybeUninit::uninit(); CONTROL_BYTES], Vec::new());
        let (into, mut control) = (IoSliceMut::new(into), RecvAncillaryBuffer::new(&mut space));
        let received = net::recvmsg(socket, &mut [into], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                files.extend(descriptors.map(File::from));
            }
        }
        Ok((received.bytes, files))
    }
}

#[cfg(not(target_os = "linux"))]
mod implementation {
    use std::fs::File;
    use std::io::{ErrorKind::Unsupported, Result};
    use std::os::fd::{BorrowedFd, OwnedFd};
    use std::path::Path;

    pub(crate) fn now() -> quorate_raft::time::Time {
        quorate_raft::time::Time::ZERO
    }

    /// Fails, because only Linux has anonymous files that can be sealed.
    pub fn create_memory() -> Result<File> {
        Err(Unsupported.into())
    }

    /// Fails, like [`create_memory`].
    pub fn seal(_: &File) -> Result<()> {
        Err(Unsupported.into())
    }

    pub(crate) fn open_name(_: &Path) -> Result<File> {
        Err(Unsupported.into())
    }

    pub(crate) fn connect(_: &Path) -> Result<OwnedFd> {
        Err(Unsupported.into())
    }

    pub(crate) fn send(_: BorrowedFd, _: &[u8], _: &[BorrowedFd]) -> Result<usize> {
        Err(Unsupported.into())
    }

    pub(crate) fn receive(_: BorrowedFd, _: &mut [u8]) -> Result<(usize, Vec<File>)> {
        Err(Unsupported.into())
    }
}
