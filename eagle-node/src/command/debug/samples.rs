//! DEBUG PROTOCOL: a sample reply of each RESP type, with which client libraries test their
//! decoders.

use eagle_resp::{Protocol, Reply};
use eagle_shard::{command::args::is_keyword, error::Error};

/// Writes the sample reply with this name.
#[expect(clippy::approx_constant, reason = "Redis' sample is this number, not pi")]
pub(super) fn write(name: &[u8], reply: &mut Reply<'_>) -> Result<(), Error> {
    const UNKNOWN: &str = "ERR Wrong protocol type name. Please use one of the following: \
        string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false";
    const NO_PUSH: &str = "ERR RESP2 is not supported by this command";
    match name {
        name if is_keyword(name, "string") => reply.bulk(b"Hello World"),
        name if is_keyword(name, "integer") => reply.integer(12345),
        name if is_keyword(name, "double") => reply.double(3.141),
        name if is_keyword(name, "bignum") => {
            reply.big_number("1234567999999999999999999999999999999");
        }
        name if is_keyword(name, "null") => reply.null(),
        name if is_keyword(name, "array") => {
            reply.array(3);
            (0..3).for_each(|number| reply.integer(number));
        }
        name if is_keyword(name, "set") => {
            reply.set(3);
            (0..3).for_each(|number| reply.integer(number));
        }
        name if is_keyword(name, "map") => {
            reply.map(3);
            for number in 0..3 {
                reply.integer(number);
                reply.boolean(number == 1);
            }
        }
        name if is_keyword(name, "attrib") => {
            if reply.protocol == Protocol::Resp3 {
                reply.attribute(1);
                reply.bulk(b"key-popularity");
                reply.array(2);
                reply.bulk(b"key:123");
                reply.integer(90);
            }
            // An attribute is not a reply by itself.
            reply.bulk(b"Some real reply following the attribute");
        }
        name if is_keyword(name, "push") => {
            if reply.protocol == Protocol::Resp2 {
                return Err(Error::Message(NO_PUSH));
            }
            reply.push(2);
            reply.bulk(b"server-cpu-usage");
            reply.integer(42);
            reply.bulk(b"Some real reply following the push reply");
        }
        name if is_keyword(name, "verbatim") => {
            reply.verbatim("txt", b"This is a verbatim\nstring");
        }
        name if is_keyword(name, "true") => reply.boolean(true),
        name if is_keyword(name, "false") => reply.boolean(false),
        _ => return Err(Error::Message(UNKNOWN)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_those_of_redis() {
        // Recorded from redis-server 7.0.15 in both protocols.
        for (name, resp2, resp3) in [
            ("string", "$11\r\nHello World\r\n", "$11\r\nHello World\r\n"),
            ("INTEGER", ":12345\r\n", ":12345\r\n"),
            ("double", "$5\r\n3.141\r\n", ",3.141\r\n"),
            (
                "bignum",
                "$37\r\n1234567999999999999999999999999999999\r\n",
                "(1234567999999999999999999999999999999\r\n",
            ),
            ("null", "$-1\r\n", "_\r\n"),
            ("array", "*3\r\n:0\r\n:1\r\n:2\r\n", "*3\r\n:0\r\n:1\r\n:2\r\n"),
            ("set", "*3\r\n:0\r\n:1\r\n:2\r\n", "~3\r\n:0\r\n:1\r\n:2\r\n"),
            (
                "map",
                "*6\r\n:0\r\n:0\r\n:1\r\n:1\r\n:2\r\n:0\r\n",
                "%3\r\n:0\r\n#f\r\n:1\r\n#t\r\n:2\r\n#f\r\n",
            ),
            (
                "attrib",
                "$39\r\nSome real reply following the attribute\r\n",
                "|1\r\n$14\r\nkey-popularity\r\n*2\r\n$7\r\nkey:123\r\n:90\r\n\
                 $39\r\nSome real reply following the attribute\r\n",
            ),
            (
                "push",
                "-ERR RESP2 is not supported by this command\r\n",
                ">2\r\n$16\r\nserver-cpu-usage\r\n:42\r\n$40\r\nSome real reply following the push \
                 reply\r\n",
            ),
            (
                "verbatim",
                "$25\r\nThis is a verbatim\nstring\r\n",
                "=29\r\ntxt:This is a verbatim\nstring\r\n",
            ),
            ("true", ":1\r\n", "#t\r\n"),
            ("false", ":0\r\n", "#f\r\n"),
        ] {
            for (protocol, expected) in [(Protocol::Resp2, resp2), (Protocol::Resp3, resp3)] {
                let mut out = Vec::new();
                let mut reply = Reply::new(&mut out, protocol);
                if let Err(Error::Message(line)) = write(name.as_bytes(), &mut reply) {
                    reply.error_line(line);
                }
                assert_eq!(String::from_utf8(out).unwrap(), expected, "{name}");
            }
        }
    }
}
