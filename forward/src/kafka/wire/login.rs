//! The SASL mechanisms that the bundled librdkafka has.

use std::io;

use super::codec::{Api, Request};
use super::{Connection, check};
use crate::settings::Settings;
use crate::token::TokenSource;

const SASL_HANDSHAKE: Api = Api::new(17, 1);
const SASL_AUTHENTICATE: Api = Api::new(36, 0);

impl Connection {
    pub(super) fn log_in(&mut self, settings: &Settings) -> io::Result<()> {
        if let Some(source) = &settings.token {
            return self.log_in_with_token(source);
        }

        let get = |key| settings.client.get(key).map_or("", String::as_str);
        let (mechanism, user, password) = (get("sasl.mechanism"), get("sasl.username"), get("sasl.password"));
        self.select(mechanism)?;

        match mechanism {
            // RFC 4616.
            "PLAIN" => self.authenticate(&format!("\0{user}\0{password}")).map(drop),
            #[cfg(feature = "tls")]
            "SCRAM-SHA-256" | "SCRAM-SHA-512" => {
                super::scram::log_in(mechanism, user, password, |message| self.authenticate(message))
            }
            _ => Err(io::Error::other(format!("the SASL mechanism {mechanism} is not supported"))),
        }
    }

    /// Follows RFC 7628.
    fn log_in_with_token(&mut self, source: &TokenSource) -> io::Result<()> {
        let token = source.get().map_err(io::Error::other)?;
        self.select("OAUTHBEARER")?;

        // A broker that rejects the token sends the reason as a challenge.
        let failure = match self.authenticate(&format!("n,,\x01auth=Bearer {}\x01\x01", token.value)) {
            Ok(challenge) if challenge.is_empty() => return Ok(()),
            Ok(challenge) => io::Error::other(format!("the token was rejected: {challenge}")),
            Err(error) => error,
        };
        source.expire();
        Err(failure)
    }

    fn select(&mut self, mechanism: &str) -> io::Result<()> {
        let mut request = Request::new(SASL_HANDSHAKE);
        request.string(mechanism)?;
        check(self.call(request)?.i16()?, None)
    }

    /// Sends one message of the mechanism, and returns the broker's.
    fn authenticate(&mut self, message: &str) -> io::Result<String> {
        let mut request = Request::new(SASL_AUTHENTICATE);
        request.bytes(message.as_bytes())?;

        let mut reply = self.call(request)?;
        check(reply.i16()?, reply.string()?)?;
        Ok(String::from_utf8_lossy(reply.bytes()?).into_owned())
    }
}
