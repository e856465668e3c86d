//! The HTTP client of a bucket. The default one panics if a DNS lookup gets no thread.

use std::{net::SocketAddr, sync::Arc};

use object_store::{
    ClientOptions,
    client::{DnsFuture, DnsResolver, HttpClient, HttpConnector, ReqwestConnector},
};

use crate::os::threads::lookup_host;

/// Adds a resolver to the options from the environment.
#[derive(Debug)]
pub(super) struct BucketConnector;

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        ReqwestConnector::default().connect(&options.clone().with_dns_resolver(Arc::new(Self)))
    }
}

impl DnsResolver for BucketConnector {
    fn resolve(&self, host: &str) -> DnsFuture {
        let host = host.to_owned();
        Box::pin(async move {
            let mut addresses = lookup_host((&host, 0)).await?;
            // That spreads the connections over the store's servers.
            fastrand::shuffle(&mut addresses);
            Ok(addresses.iter().map(SocketAddr::ip).collect())
        })
    }
}
