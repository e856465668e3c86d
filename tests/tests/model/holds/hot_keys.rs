//! Tests hot key tracking on each path.

use super::*;

#[test]
fn hot_keys_get_the_same_bytes_on_each_path() {
    // Clients of all cores use the keys, and each key is still listed once.
    const SCRIPT: &str = "return redis.call('INCR', KEYS[1])";
    for (path, mut sim) in nodes_by_path(params(1), Config::default()) {
        let (clients, [_, b, c]) =
            ([0, 1, 2].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
        sim.request(clients[0], &["HOTKEYS", "START", "METRICS", "1", "NET"]);
        let (eval, incr) = (["EVAL", SCRIPT, "1", &b], ["INCR", &c]);
        for at in clients {
            request_all(&mut sim, at, &[&eval, &["MULTI"], &incr, &["EXEC"]]);
        }
        assert!(sim.path_count(path) >= 4, "{path:?} is taken during tracking");
        let entry = |key: &str, request: &[u8]| {
            format!("${}\r\n{key}\r\n:{}\r\n", key.len(), 3 * (request.len() + ":1\r\n".len()))
        };
        let (eval, incr) = (encode(&eval.map(str::as_bytes)), encode(&incr.map(str::as_bytes)));
        let expected = format!("*4\r\n{}{}", entry(&b, &eval), entry(&c, &incr));
        pipeline(&mut sim, clients[0], &[&["HOTKEYS", "GET"]]);
        let report = received(&sim, clients[0]);
        assert!(report.ends_with(&expected), "{path:?}: {report:?} lacks {expected:?}");
    }
}
