//! An iroh endpoint that is configured as in docs/tutorials/iroh.md, and trusts the CA in `SSL_CERT_FILE`.
//! `RELAY_URL` replaces the tutorial's URL.
//!
//!     iroh-endpoint                 publish, print the endpoint ID, and greet everyone who connects
//!     iroh-endpoint https|dns ID    look the endpoint up in only this way, and print its greeting

use std::{env, error::Error};

use iroh::address_lookup::{AddrFilter, DnsAddressLookup, PkarrPublisher, PkarrResolver};
use iroh::endpoint::{Builder, presets};
use iroh::tls::CaTlsConfig;
use iroh::{Endpoint, EndpointId};
use rustls_pki_types::{CertificateDer, pem::PemObject};

const ALPN: &[u8] = b"aspen-e2e/1";
const GREETING: &[u8] = b"found by ID alone";

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let pkarr: url::Url = env::var("RELAY_URL").unwrap_or("https://dns.example.com/pkarr".into()).parse()?;
    let root = CertificateDer::from_pem_file(env::var("SSL_CERT_FILE")?)?;
    let builder = Endpoint::builder(presets::Minimal).ca_tls_config(CaTlsConfig::custom_roots([root]));
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.as_slice() {
        [] => {
            let publisher = PkarrPublisher::builder(pkarr).addr_filter(AddrFilter::unfiltered());
            serve(builder.address_lookup(publisher)).await
        }
        [lookup, id] if lookup == "https" => {
            connect(builder.address_lookup(PkarrResolver::builder(pkarr)), id.parse()?).await
        }
        [lookup, id] if lookup == "dns" => {
            let resolver = DnsAddressLookup::builder("dns.example.com".to_string());
            connect(builder.address_lookup(resolver), id.parse()?).await
        }
        _ => Err("usage: iroh-endpoint [https|dns ID]".into()),
    }
}

async fn serve(builder: Builder) -> Outcome {
    let endpoint = builder.alpns(vec![ALPN.to_vec()]).bind().await?;
    println!("{} is listening", endpoint.id());
    while let Some(incoming) = endpoint.accept().await {
        let connection = incoming.await?;
        let mut stream = connection.open_uni().await?;
        stream.write_all(GREETING).await?;
        stream.finish()?;
        connection.closed().await;
    }
    Ok(())
}

async fn connect(builder: Builder, id: EndpointId) -> Outcome {
    let endpoint = builder.bind().await?;
    let connection = endpoint.connect(id, ALPN).await?;
    let greeting = connection.accept_uni().await?.read_to_end(GREETING.len()).await?;
    println!("{}", String::from_utf8(greeting)?);
    endpoint.close().await;
    Ok(())
}
