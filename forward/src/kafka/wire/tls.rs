//! A TLS connection with librdkafka's settings for trust and for the client's certificate.

use std::error::Error;
use std::net::TcpStream;
use std::path::Path;
use std::{fs, io};

use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::ssl::{SslConnector, SslConnectorBuilder, SslMethod, SslStream, SslVerifyMode};
use openssl::x509::X509;
use openssl::x509::store::X509StoreBuilder;

use crate::settings::Settings;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

pub(super) fn connect(
    settings: &Settings,
    host: &str,
    socket: TcpStream,
) -> io::Result<SslStream<TcpStream>> {
    let connect = || -> Result<_> {
        let mut builder = SslConnector::builder(SslMethod::tls_client())?;
        set_trust(&mut builder, settings)?;
        set_identity(&mut builder, settings)?;

        let checks_host = get(settings, "ssl.endpoint.identification.algorithm")
            .is_none_or(|name| !name.eq_ignore_ascii_case("none"));
        Ok(builder.build().configure()?.verify_hostname(checks_host).connect(host, socket)?)
    };
    connect().map_err(io::Error::other)
}

fn get<'a>(settings: &'a Settings, key: &str) -> Option<&'a str> {
    settings.client.get(key).map(String::as_str)
}

fn set_trust(builder: &mut SslConnectorBuilder, settings: &Settings) -> Result<()> {
    let is_off = |value: &str| ["false", "f", "0"].iter().any(|off| value.eq_ignore_ascii_case(off));
    if get(settings, "enable.ssl.certificate.verification").is_some_and(is_off) {
        builder.set_verify(SslVerifyMode::NONE);
    }

    let location = get(settings, "ssl.ca.location").filter(|&path| path != "probe").map(Path::new);
    let pem = get(settings, "ssl.ca.pem");
    if location.is_none() && pem.is_none() {
        return Ok(());
    }

    // The user's authorities replace those of the system.
    let mut store = X509StoreBuilder::new()?;
    for certificate in X509::stack_from_pem(pem.unwrap_or_default().as_bytes())? {
        store.add_cert(certificate)?;
    }
    builder.set_cert_store(store.build());

    match location {
        Some(path) if path.is_dir() => builder.load_verify_locations(None, Some(path))?,
        Some(path) => builder.load_verify_locations(Some(path), None)?,
        None => {}
    }
    Ok(())
}

fn set_identity(builder: &mut SslConnectorBuilder, settings: &Settings) -> Result<()> {
    let pem = |name: &str| match (
        get(settings, &format!("ssl.{name}.pem")),
        get(settings, &format!("ssl.{name}.location")),
    ) {
        (Some(text), _) => Ok(Some(text.as_bytes().to_vec())),
        (None, path) => path.map(fs::read).transpose(),
    };

    let mut chain = X509::stack_from_pem(&pem("certificate")?.unwrap_or_default())?;
    let password = get(settings, "ssl.key.password").unwrap_or_default().as_bytes();
    let mut key =
        pem("key")?.map(|bytes| PKey::private_key_from_pem_passphrase(&bytes, password)).transpose()?;
    if let Some(path) = get(settings, "ssl.keystore.location") {
        let store = Pkcs12::from_der(&fs::read(path)?)?
            .parse2(get(settings, "ssl.keystore.password").unwrap_or_default())?;
        chain = store.cert.into_iter().chain(store.ca.into_iter().flatten()).collect();
        key = store.pkey;
    }

    let mut chain = chain.into_iter();
    if let Some((certificate, key)) = chain.next().zip(key) {
        builder.set_certificate(&certificate)?;
        builder.set_private_key(&key)?;
    }
    Ok(chain.try_for_each(|certificate| builder.add_extra_chain_cert(certificate))?)
}
