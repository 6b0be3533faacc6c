//! Checks of every request, before its route.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{Method, Request, StatusCode, Version, header};

use super::tls::ServerTls;
use crate::error::ApiError;

const WITHOUT_HOST: [&str; 3] = ["/live", "/ready", "/metrics"];

/// Refuses requests that a foreign web page can make a browser send, paths that lead upwards, and
/// partial writes.
pub(super) fn check<B>(
    request: &Request<B>,
    hosts: &[String],
    tls: Option<&ServerTls>,
) -> Result<(), ApiError> {
    let headers = request.headers();
    let path = request.uri().path();
    // HAProxy checks health in HTTP/1.0, where Host is optional. A browser always sends it.
    if request.version() == Version::HTTP_10
        && !headers.contains_key(header::HOST)
        && WITHOUT_HOST.contains(&path)
    {
        return Ok(());
    }

    let host = headers.get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let host = host.ok_or_else(|| ApiError::invalid("the request needs a valid Host header"))?;
    if !is_own(host.host(), hosts, tls) {
        let message = "the Host header is not a known name of this server: if the name is correct, add it \
             to http.hosts";
        return Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, "foreign_host", message));
    }

    // A browser sends Origin for the script of the page, and a proxy can replace Host. The script
    // is no secret.
    if let Some(origin) = headers.get(header::ORIGIN)
        && path != "/page.js"
    {
        // A proxy can end TLS, so the scheme can differ from that of this server.
        let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        let is_same_origin = authority.is_some_and(|(_, authority)| host == *authority);
        if !is_same_origin {
            let message = "web pages from another origin cannot use this server";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "foreign_origin", message));
        }
    }

    if path.split('/').any(|segment| segment == "..") {
        return Err(ApiError::invalid(
            "a URL path cannot contain `..` as a segment: if `..` is part of a key, write the \
             key's slashes as %2F",
        ));
    }

    // `curl -C N -T FILE` sends only the rest of the file. A handler would store it as the whole
    // content.
    if request.method() == Method::PUT && headers.contains_key(header::CONTENT_RANGE) {
        return Err(ApiError::invalid(
            "HTTP uploads cannot be resumed: send the whole content, without Content-Range",
        ));
    }
    Ok(())
}

/// A foreign page can point its own name at this server, but it cannot have an IP address of this
/// server as its name.
fn is_own(host: &str, hosts: &[String], tls: Option<&ServerTls>) -> bool {
    let is_known = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => tls.is_some() || ip.to_canonical().is_loopback(),
        Err(_) => {
            host.eq_ignore_ascii_case("localhost") || tls.is_some_and(|tls| tls.has_name(host))
        }
    };
    is_known || hosts.iter().any(|own| own.eq_ignore_ascii_case(host))
}
