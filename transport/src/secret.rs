//! Authentication with the cluster's shared secret. Both ends prove that they know the secret, and neither sends it.
//!
//! ```text
//! dialler                                   acceptor
//!   hello                                ─▶
//!                                        ◀─   hello | 32 random bytes
//!   32 random bytes | proof of 32 bytes  ─▶   verifies the proof before it sends or accepts anything else
//!   verifies the proof                   ◀─   proof of 32 bytes
//! ```
//! The *dialler* is the end that connects. The *hello* is the first message of each end, and states its node id. The random bytes are
//! that end's nonce.
//!
//! A proof is an HMAC-SHA-256 that is keyed with the secret. It covers the prover's role, both hellos and both ends' random bytes.
//! It therefore cannot be replayed on another connection, in the other direction or for another node. The dialler sends its proof
//! first, so an attacker that dials obtains nothing for an offline guessing attack.
//!
//! Later traffic is neither encrypted nor authenticated. Only certificates protect against an attacker on the network path.

use std::fmt;
use std::sync::Arc;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::io::AsyncReadExt;

use crate::error::Error;
use crate::handshake::HELLO_BYTES;
use crate::stream::Stream;

/// The minimum length of a secret. A shorter one could be found by brute force.
const MIN_BYTES: usize = 16;
/// The length of the nonce that each end generates for each connection.
pub const RANDOM_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;

/// The secret that all nodes of a cluster share.
#[derive(Clone)]
pub struct Secret(Arc<[u8]>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Creates a secret from its bytes.
    ///
    /// # Errors
    /// The secret is shorter than 16 bytes.
    pub fn new(secret: &[u8]) -> Result<Self, Error> {
        if secret.len() < MIN_BYTES {
            return Err(Error::Config(
                "the cluster's secret has to have 16 bytes at least: make one with `openssl rand -hex 32`",
            ));
        }
        Ok(Self(secret.into()))
    }

    /// Returns the HMAC for the proof of `prover`. The prover finalises it, and the other end verifies the received proof with it.
    fn proof(&self, prover: Prover, transcript: &Transcript) -> Hmac<Sha256> {
        let hmac = Hmac::<Sha256>::new_from_slice(&self.0);
        let mut hmac = hmac.expect("HMAC accepts a key of any length");
        hmac.update(match prover {
            Prover::Dialler => b"multiraft dialler ",
            Prover::Acceptor => b"multiraft acceptor",
        });
        for part in transcript.hellos {
            hmac.update(&part);
        }
        for part in transcript.nonces {
            hmac.update(&part);
        }
        hmac
    }
}

#[derive(Clone, Copy)]
enum Prover {
    Dialler,
    Acceptor,
}

/// The handshake bytes that a proof covers. In each pair, the dialler's bytes are first.
struct Transcript {
    hellos: [[u8; HELLO_BYTES]; 2],
    nonces: [[u8; RANDOM_BYTES]; 2],
}

/// Sends the dialler's proof, and verifies the acceptor's. `hellos` holds both hellos, the dialler's first.
pub async fn prove_as_dialler(
    stream: &mut Stream,
    secret: &Secret,
    hellos: [[u8; HELLO_BYTES]; 2],
) -> Result<(), Error> {
    let our_nonce = rand::random();
    let their_nonce = read(stream).await?;
    let transcript = Transcript {
        hellos,
        nonces: [our_nonce, their_nonce],
    };
    let proof = secret.proof(Prover::Dialler, &transcript).finalize();
    let response = [&our_nonce[..], &proof.into_bytes()].concat();
    stream.writer.send(&response).await?;
    let their_proof: [u8; PROOF_BYTES] = read(stream).await?;
    check(&secret.proof(Prover::Acceptor, &transcript), &their_proof)
}

/// Verifies the dialler's proof, and sends the acceptor's. `our_nonce` is the nonce that this node sent after its hello.
pub async fn prove_as_acceptor(
    stream: &mut Stream,
    secret: &Secret,
    hellos: [[u8; HELLO_BYTES]; 2],
    our_nonce: [u8; RANDOM_BYTES],
) -> Result<(), Error> {
    let their_nonce = read(stream).await?;
    let transcript = Transcript {
        hellos,
        nonces: [their_nonce, our_nonce],
    };
    let their_proof: [u8; PROOF_BYTES] = read(stream).await?;
    check(&secret.proof(Prover::Dialler, &transcript), &their_proof)?;
    let proof = secret.proof(Prover::Acceptor, &transcript).finalize();
    Ok(stream.writer.send(&proof.into_bytes()).await?)
}

async fn read<const BYTES: usize>(stream: &mut Stream) -> Result<[u8; BYTES], Error> {
    let mut bytes = [0; BYTES];
    stream.reader.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Compares a proof with the expected one in constant time.
fn check(expected: &Hmac<Sha256>, proof: &[u8; PROOF_BYTES]) -> Result<(), Error> {
    let verified = expected.clone().verify_slice(proof);
    verified.map_err(|_| Error::Secret("the peer has another one: give all nodes the same"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of the proofs needs a new protocol version.
    #[test]
    fn proofs_match_fixed_test_vectors() {
        let secret = Secret::new(&[7; 32]).expect("long enough");
        let transcript = Transcript {
            hellos: [[1; HELLO_BYTES], [2; HELLO_BYTES]],
            nonces: [[3; RANDOM_BYTES], [4; RANDOM_BYTES]],
        };
        for (prover, start) in [
            (Prover::Dialler, [86, 70, 115, 5, 137, 4, 235, 179]),
            (Prover::Acceptor, [23, 182, 114, 50, 250, 195, 156, 43]),
        ] {
            let proof = secret.proof(prover, &transcript).finalize().into_bytes();
            assert_eq!(proof[..8], start);
        }
    }
}
