//! The messages between `quorumlock` and its watcher: lines of JSON on a socket.
//!
//! The socket is the watcher's stdin, so the command's stdin is passed over it first. The command inherits all
//! other descriptors through the watcher.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net,
    },
    time::Duration,
};

use rustix::{
    cmsg_space,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    net::UnixStream,
};

use crate::exit::End;

/// A message to the watcher.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) enum Request {
    Renewed { until: Duration },
    Lost,
    Forward { signal: i32, is_from_terminal: bool },
}

/// A message from the watcher.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Report {
    Started,
    /// A line for stderr. Writing it could block the watcher past a deadline.
    Note(String),
    Ended(End),
}

#[derive(Debug)]
pub(super) struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    /// Creates the parent's end, and sends this process's stdin.
    pub(super) fn to_watcher(socket: net::UnixStream) -> io::Result<Self> {
        let stdin = io::stdin();
        let descriptors = [stdin.as_fd()];
        let mut space = [MaybeUninit::<u8>::uninit(); cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&socket, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        Self::new(socket)
    }

    /// Creates the watcher's end, and receives the command's stdin.
    pub(super) fn to_parent() -> io::Result<(Self, OwnedFd)> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let mut space = [MaybeUninit::<u8>::uninit(); cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;

        let missing = || io::Error::other("the watcher process did not receive stdin");
        let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next() else {
            return Err(missing());
        };
        // Unlike the received descriptor, its copy is closed on exec.
        let stdin = descriptors.next().ok_or_else(missing)?.try_clone()?;
        Ok((Self::new(socket.into())?, stdin))
    }

    fn new(socket: net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    /// Never blocks. Errors are ignored, because `receive` detects a dead peer.
    pub(super) fn send(&mut self, message: &impl Serialize) {
        if let Ok(line) = serde_json::to_string(message) {
            rustix::io::write(self.0.get_mut().get_ref(), format!("{line}\n").as_bytes()).ok();
        }
    }

    /// Returns `None` once the peer has exited. Cancel safe.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}
