//! One TCP connection from each worker to the same worker of each peer. A frame holds the messages of many groups.

use std::io::{BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::Sender;

use bytes::{Buf, BufMut, Bytes};
use protobuf::{CodedInputStream, Message as _};
use raft::eraftpb::Message;

use crate::host::Input;

/// Indexed by the peer's id, minus one.
pub struct Links(Vec<Mutex<TcpStream>>);

impl Links {
    pub fn connect(peers: impl Iterator<Item = Sender<Input>>) -> Self {
        let connect = |peer| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            stream.set_nodelay(true).unwrap();
            let (accepted, _) = listener.accept().unwrap();
            std::thread::spawn(move || receive(accepted, &peer));
            Mutex::new(stream)
        };
        Self(peers.map(connect).collect())
    }

    pub fn send(&self, messages: &mut Vec<(u32, Message)>) {
        let mut frames = [vec![0; 4], vec![0; 4], vec![0; 4]];
        for (group, message) in messages.drain(..) {
            let frame = &mut frames[message.to as usize - 1];
            frame.put_u32_le(group);
            let size = message.compute_size() as usize;
            frame.put_u32_le(size as u32);
            let start = frame.len();
            frame.resize(start + size, 0);
            message
                .write_to_with_cached_sizes(&mut protobuf::CodedOutputStream::bytes(
                    &mut frame[start..],
                ))
                .unwrap();
        }
        for (frame, stream) in frames
            .iter_mut()
            .zip(&self.0)
            .filter(|(frame, _)| frame.len() > 4)
        {
            let length = frame.len() as u32 - 4;
            frame[..4].copy_from_slice(&length.to_le_bytes());
            stream.lock().unwrap().write_all(frame).unwrap();
        }
    }
}

fn receive(stream: TcpStream, worker: &Sender<Input>) {
    let mut stream = BufReader::with_capacity(1 << 16, stream);
    let mut length = [0; 4];
    while stream.read_exact(&mut length).is_ok() {
        let mut frame = vec![0; u32::from_le_bytes(length) as usize];
        stream.read_exact(&mut frame).unwrap();
        let (mut frame, mut messages) = (Bytes::from(frame), Vec::new());
        while frame.has_remaining() {
            let (group, size) = (frame.get_u32_le(), frame.get_u32_le());
            let (encoded, mut message) = (frame.split_to(size as usize), Message::default());
            message
                .merge_from(&mut CodedInputStream::from_carllerche_bytes(&encoded))
                .unwrap();
            messages.push((group, message));
        }
        worker.send(Input::Messages(messages)).unwrap();
    }
}
