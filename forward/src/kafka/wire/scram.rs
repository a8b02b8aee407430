//! The client's side of SCRAM (RFC 5802). Like Kafka, it does not normalize the password.

use std::io;

use openssl::base64::{decode_block, encode_block};
use openssl::hash::{MessageDigest, hash};
use openssl::pkcs5::pbkdf2_hmac;
use openssl::pkey::PKey;
use openssl::rand::rand_bytes;
use openssl::sign::Signer;

/// The iteration counts that Kafka allows.
const ITERATIONS: std::ops::RangeInclusive<usize> = 4096..=16_384;

/// Logs in. `exchange` sends a message to the broker, and returns the reply.
pub(super) fn log_in(
    mechanism: &str,
    user: &str,
    password: &str,
    exchange: impl FnMut(&str) -> io::Result<String>,
) -> io::Result<()> {
    let digest = if mechanism == "SCRAM-SHA-256" { MessageDigest::sha256() } else { MessageDigest::sha512() };
    let mut nonce = [0; 24];
    rand_bytes(&mut nonce)?;

    prove(digest, user, password, &encode_block(&nonce), exchange)
}

fn prove(
    digest: MessageDigest,
    user: &str,
    password: &str,
    own_nonce: &str,
    mut exchange: impl FnMut(&str) -> io::Result<String>,
) -> io::Result<()> {
    let first = format!("n={},r={own_nonce}", user.replace('=', "=3D").replace(',', "=2C"));
    let challenge = exchange(&format!("n,,{first}"))?;
    let nonce = attribute(&challenge, "r=")?;
    let salt = decode_block(attribute(&challenge, "s=")?)?;
    let iterations = attribute(&challenge, "i=")?.parse().map_err(io::Error::other)?;
    if !nonce.starts_with(own_nonce) || !ITERATIONS.contains(&iterations) {
        return Err(io::Error::other("the broker's SCRAM challenge is invalid"));
    }

    let mut salted = vec![0; digest.size()];
    pbkdf2_hmac(password.as_bytes(), &salt, iterations, digest, &mut salted)?;
    let client_key = hmac(digest, &salted, "Client Key")?;
    let server_key = hmac(digest, &salted, "Server Key")?;

    let last = format!("c=biws,r={nonce}");
    let transcript = format!("{first},{challenge},{last}");
    let signature = hmac(digest, &hash(digest, &client_key)?, &transcript)?;
    let proof = Vec::from_iter(client_key.iter().zip(signature).map(|(key, signature)| key ^ signature));
    let verdict = exchange(&format!("{last},p={}", encode_block(&proof)))?;

    if decode_block(attribute(&verdict, "v=")?)? != hmac(digest, &server_key, &transcript)? {
        return Err(io::Error::other("the broker does not know the password"));
    }
    Ok(())
}

fn attribute<'a>(message: &'a str, prefix: &str) -> io::Result<&'a str> {
    let value = message.split(',').find_map(|part| part.strip_prefix(prefix));
    value.ok_or_else(|| io::Error::other(format!("the broker's SCRAM message has no {prefix}")))
}

fn hmac(digest: MessageDigest, key: &[u8], message: &str) -> io::Result<Vec<u8>> {
    let key = PKey::hmac(key)?;
    Ok(Signer::new(digest, &key)?.sign_oneshot_to_vec(message.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_of_rfc_7677_log_in_and_a_wrong_signature_does_not() {
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let run = |signature: &str| {
            let mut replies =
                vec![format!("v={signature}"), format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")];
            let mut sent = Vec::new();
            let result = prove(MessageDigest::sha256(), "user", "pencil", &nonce[..20], |message| {
                sent.push(message.to_owned());
                Ok(replies.pop().unwrap())
            });
            (result.is_ok(), sent.pop().unwrap())
        };

        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        assert_eq!(run("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="), (true, last.clone()));
        assert_eq!(run("7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="), (false, last));
    }
}
