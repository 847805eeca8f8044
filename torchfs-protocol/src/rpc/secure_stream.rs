//! [`SecureStream`]: the byte stream of a connection, encrypted or plain.

use super::Socket;
use super::buffered_socket::BufferedSocket;
use crate::security::TransportMode;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

/// A TCP stream without encryption (left) or with it (right).
pub(super) type SecureStream = Either<Box<dyn Socket>, Box<TlsStream<BufferedSocket>>>;

/// Continues a connection after its handshakes, when neither end has sent anything else.
pub(super) fn after_handshake(mut stream: TlsStream<BufferedSocket>, mode: TransportMode) -> SecureStream {
    match mode {
        TransportMode::Encrypted => {
            stream.get_mut().0.end_handshake();
            Either::Right(Box::new(stream))
        }
        TransportMode::Authenticated => {
            let stream = match stream {
                TlsStream::Client(stream) => stream.into_inner().0,
                TlsStream::Server(stream) => stream.into_inner().0,
            };
            Either::Left(stream.into_socket())
        }
    }
}
