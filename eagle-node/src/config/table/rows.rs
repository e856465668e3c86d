//! The directives that have an effect: name, syntax, default and description.
//!
//! A row is `live(name, syntax, default, field, help)`, or `fixed` if `CONFIG SET` cannot change
//! it. `long` adds the full description. With `needs_runtime`, the main thread must act on a
//! change, such as by opening a port. `protected` puts it under `enable-protected-configs`. A
//! *pool* is a shard's log file, and a *core* is the pinned thread that serves a shard.

use super::{ConfigField, DirectiveSpec, fixed, live};
use crate::config::{
    AllowedClients, CertificateUserField, EndpointType, EvictionPolicy, IoBackendChoice, LogLevel,
    OomScoreAdj, PipelineOrder, PoolMode, SupervisorMode, SyncMode, format::ValueFormat,
    grammar::CustomSyntax,
};

const I32: i64 = i32::MAX as i64;
const U32: i64 = u32::MAX as i64;
const MAX: i64 = i64::MAX;
const MB: i64 = 1 << 20;

/// Each group of the help lists its directives in this order.
#[rustfmt::skip]
pub(super) const EFFECTIVE: &[DirectiveSpec] = &[
    live("port", ValueFormat::Integer(0, 65535), "6379", ConfigField::U16(field!(port)),
        "TCP port for clients, 0 for none").needs_runtime()
        .long("The TCP port for clients. 0 opens none: clients then use tls-port or unixsocket."),
    live("tls-port", ValueFormat::Integer(0, 65535), "0", ConfigField::U16(field!(tls.port)),
        "TCP port for clients with TLS, 0 for none").needs_runtime()
        .long("The TCP port for clients that use TLS. It needs tls-cert-file and tls-key-file. Set \
               'port 0' to refuse clients without TLS."),
    live("tls-cert-file", ValueFormat::Text, "", ConfigField::Text(field!(tls.cert_file)),
        "certificate of the server and its chain, PEM").needs_runtime()
        .long("The certificate of the server, then the certificates of its issuers, in PEM. CONFIG \
               SET reads the file again, even if the name is the same. Open connections keep the \
               old certificate."),
    live("tls-key-file", ValueFormat::Text, "", ConfigField::Text(field!(tls.key_file)),
        "private key of tls-cert-file, PEM").needs_runtime()
        .long("The private key of tls-cert-file, in PEM, without a passphrase."),
    live("tls-ca-cert-file", ValueFormat::Text, "", ConfigField::Text(field!(tls.ca_cert_file)),
        "certificates of the authorities that are trusted, PEM").needs_runtime()
        .long("The authorities that sign the certificates of clients and of other servers, in PEM. \
               At least one authority is needed unless tls-auth-clients is 'no'."),
    live("tls-ca-cert-dir", ValueFormat::Text, "", ConfigField::Text(field!(tls.ca_cert_dir)),
        "folder with such certificates").needs_runtime()
        .long("A folder with certificates of authorities, in addition to tls-ca-cert-file. The \
               server reads files that end in .pem, .crt or .cer, and links that 'openssl rehash' \
               made."),
    live("tls-auth-clients", ValueFormat::Choice(&["no", "yes", "optional"]), "yes",
        ConfigField::Choice(field!(tls.auth_clients)),
        "whether clients need a certificate").needs_runtime()
        .long("Whether clients of tls-port need a certificate. With 'optional', a client may have \
               none, but a wrong one is refused. The cluster port always demands one."),
    live("tls-auth-clients-user", ValueFormat::Choice(CertificateUserField::NAMES), "off",
        ConfigField::CertificateUser,
        "name in a client's certificate that logs it in").needs_runtime()
        .long("Log a client in as the user that its certificate names, without a password. 'CN' is \
               the common name, and 'URI' the first URI among its alternative names that is an \
               enabled user. Without such a user, the client starts as 'default'."),
    live("tls-protocols", ValueFormat::Text, "", ConfigField::Text(field!(tls.protocols)),
        "allowed versions of TLS, \"\" for 1.2 and 1.3").needs_runtime()
        .long("The versions of TLS that may be used: \"TLSv1.2 TLSv1.3\" or one of them. \"\" \
               allows both."),
    live("tls-prefer-server-ciphers", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(tls.prefers_server_ciphers)),
        "let the server choose the cipher").needs_runtime()
        .long("Choose the cipher that the server prefers. Otherwise the client's order decides."),
    live("tls-session-caching", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(tls.session_caching)),
        "let returning clients resume their TLS session").needs_runtime()
        .long("Let a client that connects again resume its TLS session. This makes the handshake \
               cheaper."),
    live("tls-session-cache-timeout", ValueFormat::Integer(0, I32), "300",
        ConfigField::U32(field!(tls.session_timeout_s)),
        "seconds for which a TLS session can be resumed").needs_runtime()
        .long("For how many seconds after its full handshake a session can be resumed. It ends \
               earlier if a certificate of the peer's chain expires. 0 is two hours."),
    live("tls-session-cache-size", ValueFormat::Integer(0, I32), "20480",
        ConfigField::U32(field!(tls.session_cache_size)),
        "TLS sessions that are kept for clients without tickets").needs_runtime()
        .long("How many sessions the server keeps for clients of TLS 1.2 that take no session \
               tickets. Other clients keep their sessions themselves. 0 is no limit."),
    live("tls-client-cert-file", ValueFormat::Text, "",
        ConfigField::Text(field!(tls.client_cert_file)),
        "certificate for connections to other servers, PEM").needs_runtime()
        .long("The certificate that this server shows to other servers, in PEM. \"\" uses \
               tls-cert-file."),
    live("tls-client-key-file", ValueFormat::Text, "",
        ConfigField::Text(field!(tls.client_key_file)),
        "private key of tls-client-cert-file, PEM").needs_runtime()
        .long("The private key of tls-client-cert-file, in PEM, without a passphrase."),
    live("tls-auto-reload-interval", ValueFormat::Integer(0, I32), "0",
        ConfigField::U32(field!(tls.reload_interval_s)),
        "seconds between checks for renewed certificates, 0 for none")
        .long("How often the server checks whether its TLS files have changed, in seconds. New \
               connections then use them. If they are unusable, the old ones stay. With 0, only \
               CONFIG SET reads them again."),
    live("bind", ValueFormat::Addresses, "* -::*", ConfigField::Words(field!(bind)),
        "addresses for clients; '* -::*' are all").needs_runtime()
        .long("The addresses on which the server accepts clients. '*' is all of IPv4 and '::*' all \
               of IPv6. An address with '-' before it may be missing on this machine."),
    fixed("admin-port", ValueFormat::Integer(0, 65535), "9121", ConfigField::AdminPort,
        "TCP port of status page and metrics, 0 for none")
        .long("The TCP port of the status page, of the metrics (/metrics) and of the health checks \
               (/health, /ready, /serving, /started, /live, /primary). 0 opens none. If it is not \
               set and another process has port 9121, the server takes the next free port."),
    fixed("admin-bind", ValueFormat::Addresses, "127.0.0.1 -::1",
        ConfigField::Words(field!(admin_bind)),
        "addresses for admin-port")
        .long("The addresses on which admin-port listens. Whoever reaches them can read the \
               metrics. Key names need a login if the default user has a password."),
    fixed("unixsocket", ValueFormat::Text, "", ConfigField::Text(field!(unixsocket)),
        "path of a Unix socket for clients, \"\" for none")
        .long("The path of a Unix socket for clients on this machine. \"\" opens none."),
    fixed("unixsocketperm", ValueFormat::Octal(0o777), "0",
        ConfigField::U32(field!(unixsocketperm)),
        "permissions of the Unix socket, 0 to keep them")
        .long("The permissions of the Unix socket, such as 770. 0 keeps those with which the \
               system creates it."),
    fixed("unixsocketgroup", ValueFormat::Text, "", ConfigField::Text(field!(launch.socket_group)),
        "group of the Unix socket")
        .long("The name or number of the group that owns the Unix socket. If it cannot be set, \
               the server warns."),
    live("dir", ValueFormat::Text, ".", ConfigField::Text(field!(working_dir)),
        "folder of the data").protected().needs_runtime()
        .long("The working directory. Pools, snapshots and relative paths of other directives are \
               in it. CONFIG SET changes it only for snapshots and such paths; the pools and the \
               server's other files stay where they are."),
    fixed("shards", ValueFormat::Integer(0, 1024), "0", ConfigField::U16(field!(shards)),
        "shards and their threads, 0 to choose by the machine")
        .long("The number of shards. Each has a part of the keys, and its own thread. 0 takes one \
               shard for each physical core, or four for two cores with hyperthreads. It takes at \
               most one per 64 MB of memory and 128 MB of disk, and one instead of two. Several \
               shards serve several commands at the same time. A transaction, script or MSET takes \
               more CPU time if its keys are on several shards. The next start with another number \
               moves the keys to their new shards first."),
    fixed("pin-cores", ValueFormat::Choice(&["auto", "yes", "no"]), "auto",
        ConfigField::Choice(field!(pin_cores)), "pin the thread of each shard to a CPU")
        .long("'auto' pins the thread of each shard to a CPU if server-cpulist is set. It also \
               does if each usable physical core gets a shard and no CPU gets two. Otherwise the \
               kernel places each thread, within the NUMA node of its shard."),
    fixed("server_cpulist", ValueFormat::Text, "", ConfigField::Text(field!(server_cpulist)),
        "CPUs for the shards, \"\" for all").alias("server-cpulist")
        .long("The CPUs for the threads of the shards, such as 0,2,8-15, or 0-7:2 for every second \
               one. A list without a usable CPU is ignored with a warning."),
    fixed("together", ValueFormat::Words, "", ConfigField::Words(field!(colocated_patterns)),
        "patterns of keys that share a shard, such as \"bull:*:\"")
        .long("Patterns of keys that belong together. A pattern matches a prefix of a key, and * \
               stands for any characters, as few as possible. All keys with the same prefix are \
               stored on one shard, as if it were their hash tag: with \"bull:*:\" all keys of a \
               BullMQ queue share a shard. So transactions and scripts on them take less CPU time. \
               A hash tag takes precedence. The next start with other patterns moves the keys to \
               their new shards first. Patterns are not available in cluster mode."),
    fixed("pool", ValueFormat::Choice(PoolMode::NAMES), "auto", ConfigField::Pool,
        "where data is kept; 'none' keeps it in memory only")
        .long("Where the server keeps the data. 'file' writes it to a file for each shard, and \
               'dax' to persistent memory. 'auto' uses persistent memory if the folder has it, and \
               files otherwise. 'none' writes no pool: a restart loses all keys that are not in a \
               snapshot. 'dax-emulated' uses any file like persistent memory, for trials and \
               tests: its data does not survive a power failure."),
    live("sync", ValueFormat::Choice(SyncMode::NAMES), "everysec", ConfigField::Sync,
        "what a write survives: a crash, or a power failure too").alias("appendfsync")
        .long("What an acknowledged write survives. 'always' survives a power failure. 'everysec' \
               survives a crash of the server, and a power failure except for the last second. \
               'no' survives a crash of the server. With 'appendonly no' the default is 'no'."),
    live("appendonly", ValueFormat::Flag, "yes", ConfigField::AppendOnly,
        "'no' means 'sync no', unless 'sync' is set")
        .long("For configurations of Redis: 'no' means 'sync no', unless 'sync' is set too. The \
               pool is written in both cases. With 'save \"\"' too, it means 'pool none', unless \
               the folder has pools or 'pool', 'pool-dirs' or 'tiering' asks for them. With \
               'pool none' the only value is 'no'."),
    fixed("pool-dirs", ValueFormat::Words, "", ConfigField::Words(field!(pool_dirs)),
        "folders for new pools, \"\" for 'dir'").protected()
        .long("The folders for new pools. Each shard takes a folder whose device is on the NUMA \
               node of its thread. If there is none, shards take the folders in turn. \"\" puts \
               pools into 'dir'."),
    live("pool-size-max", ValueFormat::Memory(0, MAX), "0",
        ConfigField::U64(field!(pool_size_max)),
        "bytes that all pools together may take, 0 for no limit")
        .long("The size that the data of all pools together may have. Beyond it, writes are \
               refused as at 'maxmemory'. The files may take a quarter more, so leave that much \
               space on the disk. 0 is no limit."),
    live("tiering", ValueFormat::Flag, "no", ConfigField::Flag(field!(tiering)),
        "keep more data than fits in maxmemory")
        .long("With 'yes', data that does not fit in 'maxmemory' stays on the disk, and is read \
               when a command needs it. 'pool-size-max' then limits the data. The pool must be a \
               file."),
    live("tiering-mb-per-second", ValueFormat::Integer(1, 100_000), "64",
        ConfigField::U32(field!(tiering_mb_per_second)),
        "MB a second that each shard reads to clean up")
        .long("With 'tiering', how many megabytes a second each shard reads from the disk to \
               remove expired keys and to reclaim space. It reads more while writers need the \
               space."),
    live("checkpoint-bytes", ValueFormat::Memory(0, MAX), "48mb",
        ConfigField::U64(field!(checkpoint_bytes)),
        "new data after which a pool's index is saved")
        .long("The server saves the index of a pool after this much new data. If the index is \
               larger, it waits for as much data as that. A start after a crash then reads only \
               newer data. 0 saves the index only when the server stops."),
    fixed("accept-damage", ValueFormat::Flag, "no", ConfigField::Flag(field!(accept_damage)),
        "start without records that are damaged")
        .long("Start even if saved records are damaged, and skip them. Older values of damaged \
               keys may come back. The damaged bytes are copied to a quarantine file."),
    live("scrub-mb-per-second", ValueFormat::Integer(0, 100_000), "4",
        ConfigField::U32(field!(scrub_mb_per_second)),
        "MB a second that each shard checks for damage")
        .long("How many megabytes a second each shard verifies to detect damage, in memory and on \
               the disk. 0 turns this off."),
    live("scrub-period", ValueFormat::Seconds(0, I32), "86400",
        ConfigField::U32(field!(scrub_period_s)), "seconds between two checks of all data")
        .long("How many seconds a shard waits after it has verified all its data, until it begins \
               again. A restart does not reset this. 0 verifies the data continuously."),
    fixed("io-backend", ValueFormat::Choice(IoBackendChoice::NAMES), "auto", ConfigField::IoBackend,
        "system interface for network and file I/O")
        .long("How the shards do network and file I/O. 'auto' uses io_uring if the system allows \
               it, and epoll otherwise, as in most containers. With 'io_uring', the server does \
               not start without it. Both backends have the same features and durability."),
    live("spin-us", ValueFormat::Integer(0, 1000), "100", ConfigField::U32(field!(spin_us)),
        "microseconds that an idle thread polls before it sleeps")
        .long("How long an idle thread polls for new requests before it sleeps, in microseconds. \
               It polls only while requests arrive that often. 0 saves CPU time and makes replies \
               a little slower."),
    live("lend-cores", ValueFormat::Flag, "yes", ConfigField::Flag(field!(lends_cores)),
        "serve short requests for a sleeping thread without waking it")
        .long("If a command needs a shard whose thread sleeps, the thread of the client executes \
               that part itself. This saves CPU time and shortens replies. With 'no', each thread \
               is woken for its own shard, and none holds others for a transaction."),
    live("pipeline-order", ValueFormat::Choice(PipelineOrder::NAMES), "strict",
        ConfigField::PipelineOrder, "which pipelined commands take effect in the order sent")
        .long("With 'strict', all commands of a connection take effect in order, as in Redis. \
               'runs' means the same. 'shard' only orders the commands on the same shard, which \
               makes deep pipelines of writes faster. Replies are always in order."),
    live("move-connections", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(moves_connections)),
        "move connections to the threads that suit their requests")
        .long("A connection that mostly uses one shard moves to the thread of that shard. With \
               fewer than 4 CPUs or shards, connections that use several shards gather on one \
               thread. On any host, so do up to four that pipeline writes. With 'no', each \
               connection stays on its thread."),
    fixed("scheduler-cpus", ValueFormat::Integer(0, 1024), "0",
        ConfigField::U16(field!(scheduler_cpus)), "CPUs to schedule for, 0 for the usable ones")
        .long("The number of CPUs that the server assumes when it spreads work over its threads. \
               0 is the number that it may use. It only affects speed, and is meant for tests."),
    fixed("redis-version", ValueFormat::Custom(CustomSyntax::Version), crate::REDIS_VERSION,
        ConfigField::Text(field!(redis_version)), "version of Redis that clients are told")
        .long("The version of Redis in INFO, HELLO and scripts. Some clients use newer commands \
               only with a higher one. It changes neither commands nor file formats."),
    fixed("databases", ValueFormat::Integer(1, 65535), "16", ConfigField::U16(field!(databases)),
        "number of databases")
        .long("The number of databases that SELECT can choose."),
    live("maxclients", ValueFormat::Integer(1, U32), "10000",
        ConfigField::U32(field!(maxclients)),
        "connections at most").needs_runtime()
        .long("How many clients may be connected. Others are refused, but other nodes and the \
               clients of sentinel-port have a reserve. Each connection needs an open file \
               (LimitNOFILE, ulimit -n)."),
    live("timeout", ValueFormat::Integer(0, I32), "300", ConfigField::U32(field!(timeout)),
        "seconds until an idle client is disconnected, 0 for never")
        .long("After how many seconds an idle client is disconnected. 0 keeps idle clients, as \
               Redis does by default. Replicas, subscribers, clients that wait for a reply and \
               those whose tracking is redirected are not idle."),
    fixed("tcp-backlog", ValueFormat::Integer(0, I32), "511",
        ConfigField::U32(field!(tcp_backlog)),
        "connections that may wait to be accepted")
        .long("How many new connections may wait until the server accepts them. The system limits \
               this to net.core.somaxconn."),
    live("tcp-keepalive", ValueFormat::Integer(0, I32), "300",
        ConfigField::U32(field!(tcp_keepalive_s)),
        "seconds between TCP keep-alives, 0 for none").needs_runtime()
        .long("How many seconds a connection is idle before TCP checks that the client still \
               exists. 0 turns this off."),
    live("disable-thp", ValueFormat::Flag, "yes", ConfigField::Flag(field!(disable_thp)),
        "use small memory pages for data").startup_only()
        .long("Use memory pages of 4 KiB for data. 'no' allows huge pages: commands are up to a \
               tenth faster, but pauses of some milliseconds become more likely."),
    live("protected-mode", ValueFormat::Flag, "yes", ConfigField::Flag(field!(protected_mode)),
        "without a password, refuse clients of other hosts")
        .long("While the default user has no password, refuse clients of other hosts."),
    live("requirepass", ValueFormat::Text, "", ConfigField::Requirepass,
        "password of the default user, \"\" for none")
        .long("The password of the default user. \"\" is no password."),
    fixed("aclfile", ValueFormat::Text, "", ConfigField::Text(field!(aclfile)),
        "file with the users and their permissions, \"\" for none")
        .long("The file with the users and their permissions. ACL LOAD reads it and ACL SAVE \
               writes it. \"\" is no file: 'user' lines of the configuration file define them."),
    live("acl-pubsub-default", ValueFormat::Choice(&["allchannels", "resetchannels"]),
        "resetchannels", ConfigField::Choice(field!(acl_pubsub_default)),
        "whether new users may use channels")
        .long("Whether new users may use all channels ('allchannels') or none ('resetchannels')."),
    live("auth-failures-per-minute", ValueFormat::Integer(0, 1_000_000), "60",
        ConfigField::U32(field!(auth_failures_per_minute)),
        "wrong passwords a minute before an address is refused")
        .long("How many wrong passwords an address may try for a user in a minute. After that its \
               logins as this user are refused for a time, even with the right password. 0 is no \
               limit."),
    live("acllog-max-len", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(acllog_max_len)),
        "entries that ACL LOG keeps")
        .long("How many entries ACL LOG keeps."),
    live("loglevel", ValueFormat::Choice(LogLevel::NAMES), "notice", ConfigField::LogLevel,
        "least severe messages that are logged").alias("log-level")
        .long("The least severe messages that are logged. 'debug' also logs each request, without \
               keys and values. Audit lines are written at any level."),
    fixed("logfile", ValueFormat::Text, "", ConfigField::Text(field!(logfile)),
        "path of the log, \"\" for standard output").alias("log-file")
        .long("The file of the log: a path, or a name in 'dir'. \"\" logs to standard output. To \
               rotate the log, move the file away."),
    fixed("log-json", ValueFormat::Flag, "no", ConfigField::Flag(field!(log_json)),
        "log lines of JSON")
        .long("Write each line of the log as JSON."),
    live("hide-user-data-from-log", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(hides_user_data)), "keep key names and values out of the log")
        .long("Write '(redacted)' in place of key names, values and arguments in the log and in \
               startup errors. With 'no', they name keys that are damaged or cannot be loaded."),
    live("crash-log-enabled", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(crash_log_enabled)), "log a report if the server crashes")
        .long("Log the cause and the stack if the server crashes, at any 'loglevel'. The report \
               has no keys or values."),
    fixed("daemonize", ValueFormat::Flag, "no", ConfigField::Flag(field!(launch.daemonize)),
        "as a flag: run in the background")
        .long("Whether the server runs in the background. It does so only for the flag \
               --daemonize yes, and never as process 1 or under a supervisor."),
    fixed("pidfile", ValueFormat::Text, "", ConfigField::Text(field!(launch.pid_file)),
        "file for the process ID")
        .long("A file that holds the process ID while the server runs. If it cannot be written, \
               or names another running server, the server warns."),
    fixed("supervised", ValueFormat::Choice(SupervisorMode::NAMES), "no", ConfigField::Supervision,
        "service manager that is notified when the server is ready")
        .long("The service manager that is notified when the server is ready, alive and stopping: \
               systemd (Type=notify, WatchdogSec) or upstart (expect stop). 'auto' chooses by the \
               environment."),
    live("hash-max-listpack-entries", ValueFormat::Integer(0, MAX), "512",
        ConfigField::U64(field!(hash_max_listpack_entries)),
        "fields up to which a hash is packed").alias("hash-max-ziplist-entries")
        .long("How many fields a hash may have to be packed. Packed values take less memory, and \
               large ones take longer to change."),
    live("hash-max-listpack-value", ValueFormat::Memory(0, MAX), "64",
        ConfigField::U64(field!(hash_max_listpack_value)),
        "longest field or value of a packed hash").alias("hash-max-ziplist-value")
        .long("The longest field or value that a packed hash may have."),
    live("set-max-intset-entries", ValueFormat::Integer(0, MAX), "512",
        ConfigField::U64(field!(set_max_intset_entries)),
        "members up to which a set of integers is packed")
        .long("How many members a set may have to be packed as integers."),
    live("set-max-listpack-entries", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(set_max_listpack_entries)),
        "members up to which a set is packed")
        .long("How many members a set may have to be packed."),
    live("zset-max-listpack-entries", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(zset_max_listpack_entries)),
        "members up to which a sorted set is packed").alias("zset-max-ziplist-entries")
        .long("How many members a sorted set may have to be packed."),
    live("zset-max-listpack-value", ValueFormat::Memory(0, MAX), "64",
        ConfigField::U64(field!(zset_max_listpack_value)),
        "longest member of a packed sorted set").alias("zset-max-ziplist-value")
        .long("The longest member that a packed sorted set may have."),
    live("list-max-listpack-size", ValueFormat::Integer(-I32 - 1, I32), "-2",
        ConfigField::I64(field!(list_max_listpack_size)),
        "size up to which OBJECT ENCODING says listpack").alias("list-max-ziplist-size")
        .long("Up to which size OBJECT ENCODING calls a list a listpack. A positive number counts \
               items. -1 to -5 are 4, 8, 16, 32 and 64 KiB."),
    live("set-max-listpack-value", ValueFormat::Integer(0, MAX), "64",
        ConfigField::U64(field!(set_max_listpack_value)),
        "longest member of a packed set")
        .long("The longest member that a packed set may have."),
    live("stream-node-max-bytes", ValueFormat::Memory(0, MAX), "4096",
        ConfigField::U64(field!(stream_node_max_bytes)),
        "size up to which a stream is packed")
        .long("The size up to which a stream is packed. XADD and XTRIM with ~ remove entries of \
               this size together."),
    live("stream-node-max-entries", ValueFormat::Integer(0, MAX), "100",
        ConfigField::U64(field!(stream_node_max_entries)),
        "entries that a trim with ~ removes together")
        .long("How many entries XADD and XTRIM remove together if the limit is given with ~."),
    live("stream-idmp-duration", ValueFormat::Integer(1, 86_400), "100",
        ConfigField::U64(field!(stream_idmp_duration_s)),
        "seconds that a new stream keeps idempotent IDs")
        .long("How many seconds a new stream keeps the IDs that XADD gets with IDMP. XCFGSET \
               changes this for one stream."),
    live("stream-idmp-maxsize", ValueFormat::Integer(1, 10_000), "100",
        ConfigField::U64(field!(stream_idmp_ids_max)),
        "idempotent IDs that a new stream keeps per producer")
        .long("How many of these IDs a new stream keeps for each producer."),
    live("hll-sparse-max-bytes", ValueFormat::Memory(0, MAX), "3000",
        ConfigField::U64(field!(hll_sparse_max_bytes)),
        "size up to which a HyperLogLog is sparse")
        .long("The size up to which a HyperLogLog is stored in its sparse form. Larger ones take \
               12 KiB."),
    live("proto-max-bulk-len", ValueFormat::Memory(MB, MAX), "512mb",
        ConfigField::U64(field!(proto_max_bulk_len)),
        "longest argument, and longest string")
        .long("The longest argument of a request, and the longest string that a key can have."),
    live("proto-max-multibulk-len", ValueFormat::Integer(1024, I32), "1048576",
        ConfigField::U32(field!(proto_max_multibulk_len)),
        "arguments of a request at most")
        .long("How many arguments a request may have."),
    live("client-query-buffer-limit", ValueFormat::Memory(MB, MAX), "1gb",
        ConfigField::U64(field!(client_query_buffer_limit)),
        "bytes of an unfinished request at most")
        .long("How much of a request the server keeps until it is complete. A client that sends \
               more is disconnected."),
    live("client-output-buffer-limit", ValueFormat::OutputLimits,
        "normal 0 0 0 replica 256mb 64mb 60 pubsub 32mb 8mb 60", ConfigField::OutputLimits,
        "unread replies after which a client is disconnected")
        .long("How many bytes of replies a client may leave unread. It is disconnected at the hard \
               limit, or after some seconds above the soft limit. There are limits for normal \
               clients, replicas and subscribers. 0 means half of the memory, 4 GiB at most."),
    live("maxmemory", ValueFormat::Memory(0, MAX), "0", ConfigField::U64(field!(maxmemory)),
        "memory for data, 0 for no limit")
        .long("The memory that data may take. At the limit, maxmemory-policy decides. Buffers of \
               clients do not count, and up to 1 % is reserved for the program itself. 0 is no \
               limit."),
    live("maxmemory-clients", ValueFormat::MemoryOrPercent, "0",
        ConfigField::I64(field!(maxmemory_clients)),
        "memory for all clients, 0 for as much as maxmemory")
        .long("The memory that the buffers of all clients may take: bytes, or a percentage of \
               maxmemory. At the limit, the largest clients are disconnected. Searches, cursors \
               and cached scripts may take parts of it again. 0 means as much as maxmemory, but at \
               least 128 MB, or half of the machine's memory if maxmemory is 0."),
    live("maxmemory-policy", ValueFormat::Choice(EvictionPolicy::NAMES), "noeviction",
        ConfigField::EvictionPolicy,
        "keys that are evicted at maxmemory")
        .long("Which keys are evicted at maxmemory. 'noeviction' evicts none and refuses writes. \
               'volatile' policies evict only keys that expire."),
    live("maxmemory-samples", ValueFormat::Integer(1, 64), "5",
        ConfigField::U32(field!(maxmemory_samples)),
        "keys compared to find one to evict")
        .long("How many keys are compared to find one to evict, at least. More find a better one \
               and take longer."),
    live("cgroup-oom-guard", ValueFormat::Flag, "yes", ConfigField::Flag(field!(cgroup_oom_guard)),
        "refuse writes before the data fills the cgroup")
        .long("Reply OOM to writes before the data reaches the memory limit of the cgroup, at \
               which the kernel would kill the server. Choose 'no' if it may use swap."),
    live("lfu-log-factor", ValueFormat::Integer(0, I32), "10",
        ConfigField::U32(field!(lfu_log_factor)),
        "how slowly the access counters of LFU grow")
        .long("How slowly the access counters of the 'lfu' policies grow. With a higher value, \
               they distinguish keys that are accessed more often."),
    live("lfu-decay-time", ValueFormat::Integer(0, I32), "1",
        ConfigField::U32(field!(lfu_decay_time)),
        "minutes until an LFU access counter falls by one")
        .long("After how many minutes the access counter of a key falls by one. 0 never lowers \
               it."),
    live("save", ValueFormat::Custom(CustomSyntax::SavePoints), "",
        ConfigField::Text(field!(save)),
        "when to take a snapshot: seconds and changes")
        .long("Take a snapshot after this many seconds if there were this many changes, such as \
               'save 900 1'. By default none is taken: the pool already has all data, and is more \
               recent."),
    live("snapshot-interval", ValueFormat::Seconds(0, I32), "0",
        ConfigField::U64(field!(snapshot_interval_s)),
        "seconds from one snapshot to the next, 0 for none")
        .long("Take a snapshot every so many seconds. 0 takes none."),
    live("snapshot-keep", ValueFormat::Integer(1, 10_000), "1",
        ConfigField::U32(field!(snapshot_keep)),
        "snapshots to keep")
        .long("How many snapshots to keep. Older ones have a timestamp in their name."),
    fixed("snapshot-dir", ValueFormat::Text, "snapshots",
        ConfigField::Text(field!(snapshot_dir)),
        "folder of the snapshots")
        .long("The folder of the snapshots. A relative path is in 'dir'. Snapshots for full syncs \
               are written there too."),
    live("dbfilename", ValueFormat::Text, "dump.rdb", ConfigField::Text(field!(dbfilename)),
        "name of the newest snapshot").protected()
        .long("The name of the newest snapshot, in both 'snapshot-dir' and 'dir'."),
    live("rdbcompression", ValueFormat::Flag, "yes", ConfigField::Flag(field!(rdbcompression)),
        "compress long strings in snapshots")
        .long("Compress long strings in snapshots."),
    fixed("rdbchecksum", ValueFormat::Flag, "yes", ConfigField::Flag(field!(rdbchecksum)),
        "end snapshots with a checksum, and check it")
        .long("End each snapshot with a checksum of the whole file, and check it when a snapshot \
               is loaded."),
    live("rdb-target", ValueFormat::Custom(CustomSyntax::RdbTarget), "",
        ConfigField::Text(field!(rdb_target)), "server that is to read snapshots and DUMP")
        .long("The server that is to read snapshots and DUMP payloads, such as redis-7.0 or \
               valkey-9.1. It matters for hash fields that expire, for stream values of a few \
               lengths, and for DEBUG DIGEST. With \"\", a snapshot is for the same server as the \
               file that it replaces, and all else is for Redis 8.8."),
    live("shutdown-timeout", ValueFormat::Integer(0, I32), "10",
        ConfigField::U32(field!(shutdown_timeout_s)),
        "seconds that a shutdown waits for replicas and clients")
        .long("How many seconds the server waits when it stops: for replicas that lag, and for \
               requests in progress."),
    live("notify-keyspace-events", ValueFormat::Custom(CustomSyntax::Events), "",
        ConfigField::Text(field!(notify_keyspace_events)),
        "keyspace events to publish, \"\" for none")
        .long("Which keyspace events are published to subscribers, in the flag letters of Redis: \
               'KEA' is nearly all. \"\" publishes none."),
    live("tracking-table-max-keys", ValueFormat::Integer(0, MAX), "1000000",
        ConfigField::U64(field!(tracking_table_max_keys)),
        "keys to track for client-side caching")
        .long("How many keys the server tracks for client-side caching. Beyond that, it sends \
               invalidations for some of them. 0 is no limit."),
    live("latency-tracking", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(latency_tracking)),
        "measure how long commands take")
        .long("Measure how long each command takes, for INFO latencystats and the metrics."),
    live("latency-tracking-info-percentiles", ValueFormat::Custom(CustomSyntax::Percentiles),
        "50 99 99.9", ConfigField::Text(field!(latency_percentiles)),
        "percentiles that INFO latencystats shows")
        .long("The percentiles that INFO latencystats shows."),
    live("latency-monitor-threshold", ValueFormat::Integer(0, MAX), "0",
        ConfigField::U64(field!(latency_threshold_ms)),
        "milliseconds from which LATENCY records an event")
        .long("LATENCY records events that take at least this many milliseconds. 0 records none."),
    live("slowlog-log-slower-than", ValueFormat::Integer(-1, MAX), "10000",
        ConfigField::I64(field!(slowlog_slower_than_us)),
        "microseconds from which SLOWLOG records a command")
        .alias("commandlog-execution-slower-than")
        .long("SLOWLOG records commands that take at least this many microseconds. -1 records \
               none. Below 1000, each command takes slightly longer."),
    live("slowlog-max-len", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(slowlog_max_len)),
        "commands that SLOWLOG keeps").alias("commandlog-slow-execution-max-len")
        .long("How many commands SLOWLOG keeps."),
    live("slowlog-entry-max-argc", ValueFormat::Integer(2, I32), "32",
        ConfigField::U32(field!(slowlog_args_max)),
        "arguments of a command that SLOWLOG keeps")
        .long("How many arguments of a command SLOWLOG and COMMANDLOG keep."),
    live("slowlog-entry-max-string-len", ValueFormat::Integer(1, MAX), "128",
        ConfigField::U64(field!(slowlog_arg_bytes_max)),
        "bytes of an argument that SLOWLOG keeps")
        .long("How many bytes of each argument SLOWLOG and COMMANDLOG keep."),
    live("commandlog-request-larger-than", ValueFormat::Integer(-1, MAX), "1048576",
        ConfigField::I64(field!(log_requests_from_bytes)),
        "bytes of a request from which COMMANDLOG records it")
        .long("COMMANDLOG records requests that have at least this many bytes. -1 records none. \
               Below 65537, each command takes slightly longer."),
    live("commandlog-large-request-max-len", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(log_requests_max_len)),
        "large requests that COMMANDLOG keeps")
        .long("How many large requests COMMANDLOG keeps."),
    live("commandlog-reply-larger-than", ValueFormat::Integer(-1, MAX), "1048576",
        ConfigField::I64(field!(log_replies_from_bytes)),
        "bytes of a reply from which COMMANDLOG records its command")
        .long("COMMANDLOG records commands whose reply has at least this many bytes. -1 records \
               none. Below 65537, each command takes slightly longer."),
    live("commandlog-large-reply-max-len", ValueFormat::Integer(0, MAX), "128",
        ConfigField::U64(field!(log_replies_max_len)),
        "large replies that COMMANDLOG keeps")
        .long("How many commands with a large reply COMMANDLOG keeps."),
    live("oom-score-adj", ValueFormat::Choice(OomScoreAdj::NAMES), "no", ConfigField::OomScoreAdj,
        "change the score by which Linux kills processes").needs_runtime()
        .long("Change the score by which Linux chooses a process to kill when memory runs out. \
               'yes' and 'relative' add the first of oom-score-adj-values to the score. 'absolute' \
               sets it."),
    live("oom-score-adj-values", ValueFormat::Custom(CustomSyntax::OomScores), "0 200 800",
        ConfigField::Text(field!(oom_score_adj_values)),
        "these scores; only the first is used").needs_runtime()
        .long("Three scores from -2000 to 2000: for a server, a replica and a child process. Only \
               the first is used. A process with a higher score is killed earlier."),
    fixed("enable-debug-command", ValueFormat::Choice(AllowedClients::NAMES), "no",
        ConfigField::Allowed(field!(enable_debug_command)),
        "clients that may use DEBUG")
        .long("Which clients may use DEBUG: none, all, or those of this host ('local')."),
    fixed("enable-protected-configs", ValueFormat::Choice(AllowedClients::NAMES), "no",
        ConfigField::Allowed(field!(enable_protected_configs)),
        "clients that may set directives that name files")
        .long("Which clients may use CONFIG SET for directives that name files: none, all, or \
               those of this host ('local')."),
    fixed("cluster-enabled", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.is_enabled)),
        "be a node of a cluster")
        .long("Be a node of a cluster. The nodes share the keys by 16384 slots."),
    fixed("failover-group", ValueFormat::Custom(CustomSyntax::GroupName), "",
        ConfigField::Text(field!(cluster.failover_group)),
        "name of this node's failover group, \"\" for none")
        .long("Be a node of the failover group with this name: a primary and its replicas that \
               look like standalone servers, and fail over without losing a write. The nodes are \
               those of cluster-join. \"\" is none."),
    fixed("primary-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.primary_port)),
        "TCP port that leads to the group's primary, 0 for none")
        .long("A TCP port that leads to the primary of the failover group from any node. Its \
               connections close when the primary changes. It accepts plain clients if 'port' is \
               set, and TLS if tls-port is."),
    fixed("sentinel-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.sentinel_port)),
        "TCP port for Sentinel clients, 0 for none")
        .long("A TCP port at which this node tells Sentinel clients the primary and the replicas \
               of its failover group. It accepts plain clients if 'port' is set, and TLS if \
               tls-port is."),
    live("sentinel-auth", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(cluster.sentinel_requires_auth)),
        "whether clients of sentinel-port must log in")
        .long("Whether clients of sentinel-port must log in as one of this node's users. With \
               'no', everybody who reaches it can read the addresses of the nodes, and only \
               SENTINEL FAILOVER needs a login."),
    live("single-copy-writes", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.allows_single_copy)),
        "let a group's primary write as usual without a replica")
        .long("Whether the primary of a failover group acknowledges writes as usual while no \
               replica is in sync. With 'no', it syncs each write if the group has one replica, \
               and replies NOREPLICAS if it has more."),
    fixed("cluster-witness", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.is_witness)),
        "vote in a failover group, and hold no data")
        .long("Vote in the failover group, and hold no data. With a witness as its third node, a \
               group needs only two copies of the data."),
    fixed("cluster-share-users", ValueFormat::Choice(&["auto", "yes", "no"]), "auto",
        ConfigField::Choice(field!(cluster.share_users)),
        "whether all nodes have the same users")
        .long("With 'yes', ACL SETUSER, ACL DELUSER, ACL LOAD and CONFIG SET requirepass apply to \
               all nodes, and survive restarts. All nodes need the same value. 'auto' is 'yes' in \
               a failover group, and 'no' in a cluster."),
    fixed("cluster-share-scripts", ValueFormat::Choice(&["auto", "yes", "no"]), "auto",
        ConfigField::Choice(field!(cluster.share_scripts)),
        "whether all nodes have the same scripts")
        .long("With 'yes', SCRIPT LOAD and SCRIPT FLUSH on any node apply to all nodes, and \
               survive restarts. All nodes need the same value. 'auto' is 'yes' in a failover \
               group, and 'no' in a cluster."),
    fixed("cluster-join", ValueFormat::Words, "", ConfigField::Words(field!(cluster.seed_nodes)),
        "nodes whose cluster a new node joins, each host:port")
        .long("The nodes whose cluster a new node joins when it starts: host:port, separated by \
               spaces. The first node of the list creates the cluster."),
    live("cluster-secret", ValueFormat::Text, "", ConfigField::Redacted(field!(cluster.secret)),
        "secret that a node needs to join, \"\" for the password")
        .long("The secret that a node needs to join a cluster or group, and that 'eagle-node \
               cluster' needs. With \"\", they need the password of a user who may run ACL \
               SETUSER. Members know each other by their keys, so it can be changed node by node."),
    fixed("cluster-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.port)),
        "TCP port for other nodes, 0 for 'port' plus 10000")
        .long("The TCP port for other nodes. 0 is the port for clients plus 10000."),
    fixed("cluster-config-file", ValueFormat::Text, "nodes.conf",
        ConfigField::Text(field!(cluster.file)),
        "file in 'dir' with the node's cluster state")
        .long("The name of the file in 'dir' where a node stores its ID and its Raft log. Never \
               copy it to another node."),
    live("cluster-node-timeout", ValueFormat::Integer(0, MAX), "15000",
        ConfigField::U64(field!(cluster.node_timeout_ms)),
        "milliseconds until an unreachable node counts as failed")
        .long("After how many milliseconds an unreachable node is shown as failed. A node that has \
               no contact with a leader for this long serves no keys."),
    live("cluster-wait-for-replicas", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(cluster.waits_for_replicas)),
        "reply when all in-sync replicas have a write")
        .long("Reply to a write when all in-sync replicas have it, so that no acknowledged write \
               is lost with a node. With 'no', replies are sent at once, and a failover can lose \
               the last writes."),
    live("cluster-replica-no-failover", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.no_failover)),
        "never take over from the primary automatically").alias("cluster-slave-no-failover")
        .long("Never become the primary automatically, neither when the primary fails nor when it \
               stops. CLUSTER FAILOVER still works."),
    live("cluster-replica-async", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.is_async)),
        "replicate without delaying writes, and never vote")
        .long("For a replica in another region: no write waits for this node, it does not vote, \
               and only CLUSTER FAILOVER TAKEOVER or 'eagle-node cluster recover' promotes it. It \
               may lack acknowledged writes."),
    live("cluster-zone", ValueFormat::Custom(CustomSyntax::Zone), "",
        ConfigField::Text(field!(cluster.zone)),
        "zone or rack of this node, \"\" for none")
        .long("The failure domain of this node, such as an availability zone or a rack. Voters and \
               replicas are spread over zones, and within them over hosts. \"\" is the value of \
               availability-zone."),
    live("availability-zone", ValueFormat::Text, "",
        ConfigField::Text(field!(cluster.availability_zone)),
        "zone that INFO and HELLO report")
        .long("The zone that INFO and HELLO report, so that clients can read from a replica in \
               their own zone. \"\" is the value of cluster-zone."),
    live("cluster-machine", ValueFormat::Text, "",
        ConfigField::Text(field!(cluster.machine)),
        "name of the host that runs this node's container")
        .long("Nodes with the same value count as one host when voters and replicas are spread. \
               \"\" is the address that the node announces."),
    live("cluster-rebalance", ValueFormat::Choice(&["no", "auto"]), "no",
        ConfigField::Choice(field!(cluster.auto_rebalance)),
        "whether a new node takes its share of the slots by itself")
        .long("With 'auto', a new node takes its share of the slots by itself. If a primary has \
               fewer replicas than others, the new node becomes its replica. It does so once, when \
               the cluster has not changed for 5 seconds."),
    live("cluster-replicas", ValueFormat::Integer(-1, 1000), "-1",
        ConfigField::I64(field!(cluster.wanted_replicas)),
        "wanted number of replicas of each primary, -1 for any")
        .long("The wanted number of replicas of each primary. With 'cluster-rebalance auto', new \
               nodes become replicas until it is reached. The leader moves surplus replicas to \
               primaries with too few, removes those that stay silent, and from 2 on spreads them \
               over zones and hosts. -1 is any number."),
    fixed("deployment-name", ValueFormat::Text, "",
        ConfigField::Text(field!(cluster.deployment_name)),
        "name that distinguishes this deployment from its copies")
        .long("Nodes with different names neither join each other nor share a backup, even if one \
               runs on a copy of the other's volume. \"\" matches any name."),
    live("cluster-announce-ip", ValueFormat::Text, "",
        ConfigField::Text(field!(cluster.announced.ip)),
        "address of this node for clients and nodes")
        .long("The address at which clients and other nodes find this node. \"\" is the address \
               that other nodes see. Set it behind NAT and in containers."),
    live("cluster-announce-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.announced.port)),
        "port of this node for clients, 0 for 'port'")
        .long("The port at which clients find this node. 0 is 'port'."),
    live("cluster-announce-tls-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.announced.tls_port)),
        "port of this node for TLS, 0 for tls-port")
        .long("The port at which clients with TLS find this node. 0 is tls-port."),
    live("cluster-announce-bus-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.announced.bus_port)),
        "port of this node for nodes, 0 for cluster-port")
        .long("The port at which other nodes find this node. 0 is cluster-port."),
    live("cluster-announce-client-ipv4", ValueFormat::Custom(CustomSyntax::Ipv4), "",
        ConfigField::Text(field!(cluster.announced.client_ipv4)),
        "address of this node for IPv4 clients only")
        .long("The address that a cluster tells its IPv4 clients for this node. Other nodes do \
               not use it. \"\" is their address for this node."),
    live("cluster-announce-client-ipv6", ValueFormat::Custom(CustomSyntax::Ipv6), "",
        ConfigField::Text(field!(cluster.announced.client_ipv6)),
        "address of this node for IPv6 clients only")
        .long("The address that a cluster tells its IPv6 clients for this node. Other nodes do \
               not use it. \"\" is their address for this node."),
    live("cluster-announce-client-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.announced.client_port)),
        "port of this node for clients only")
        .long("The port that a cluster tells its clients for this node, also in place of \
               shard-ports. Other nodes do not use it. 0 is cluster-announce-port."),
    live("cluster-announce-client-tls-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.announced.client_tls_port)),
        "port of this node for TLS clients only")
        .long("The port that a cluster tells its clients with TLS for this node. Other nodes do \
               not use it. 0 is cluster-announce-tls-port."),
    live("cluster-announce-hostname", ValueFormat::Custom(CustomSyntax::Hostname), "",
        ConfigField::Text(field!(cluster.announced.hostname)),
        "host name of this node for clients, \"\" for none")
        .long("The host name that this node announces to clients. \"\" is none."),
    live("cluster-announce-human-nodename", ValueFormat::Custom(CustomSyntax::NodeName), "",
        ConfigField::Text(field!(cluster.announced.nodename)),
        "readable name of this node, \"\" for none")
        .long("The name of this node in 'eagle-node cluster status'. \"\" is none."),
    live("cluster-preferred-endpoint-type", ValueFormat::Choice(EndpointType::NAMES), "ip",
        ConfigField::Endpoint,
        "endpoint type that is announced to clients")
        .long("Which endpoint of a node is announced to clients. 'ip' is its address and \
               'hostname' its host name. 'unknown-endpoint' is only the port: clients use the host \
               that they know."),
    live("cluster-require-full-coverage", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(cluster.requires_full_coverage)),
        "serve no keys while a slot has no owner")
        .long("Serve no keys while a slot of the cluster has no owner. With 'no', each node serves \
               the slots that it owns."),
    live("cluster-allow-reads-when-down", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(cluster.reads_when_down)),
        "allow reads while the cluster is down")
        .long("Let clients read the keys of this node while the cluster is down. They may read old \
               values."),
    live("cluster-allow-pubsubshard-when-down", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(cluster.publishes_when_down)),
        "allow sharded pub/sub while the cluster is down")
        .long("Let clients use SPUBLISH and SSUBSCRIBE while the cluster is down."),
    live("tls-cluster", ValueFormat::Flag, "no", ConfigField::Flag(field!(cluster.uses_tls)),
        "use TLS between nodes, and for MIGRATE").needs_runtime()
        .long("Use TLS between the nodes of a cluster, and for MIGRATE. All nodes need the same \
               value."),
    fixed("shard-ports", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(cluster.first_shard_port)),
        "first of a TCP port for each shard, 0 for none")
        .long("The first of several TCP ports: one for each shard, served by the thread of the \
               shard. CLUSTER SLOTS, MOVED and ASK name these ports, so clients reach the right \
               shard at once. 0 opens none."),
    live("import-mode", ValueFormat::Flag, "no", ConfigField::Flag(field!(is_import_mode)),
        "keep expired keys while another server is copied")
        .long("Keep expired keys. A tool that copies another server needs this: its connections \
               send CLIENT IMPORT-SOURCE ON, and see them. Other clients do not. Keys are evicted \
               all the same."),
    fixed("replicaof", ValueFormat::Custom(CustomSyntax::Primary), "",
        ConfigField::Text(field!(replica.primary)),
        "host and port of the primary to replicate").alias("slaveof")
        .long("The host and port of a Redis, Valkey or EagleDB to replicate. This replaces all \
               data here. \"\" makes this server a primary. REPLICAOF and FAILOVER change the role \
               while the server runs. That role is kept in 'dir' until this directive is changed."),
    live("masterauth", ValueFormat::Text, "", ConfigField::Text(field!(replica.password)),
        "password for the primary").alias("primaryauth")
        .long("The password for the server that replicaof names. A node without cluster-secret \
               also offers it to join a cluster or group. \"\" is no password."),
    live("masteruser", ValueFormat::Text, "", ConfigField::Text(field!(replica.user)),
        "user for the primary").alias("primaryuser")
        .long("The user for the server that replicaof names. \"\" is the default user."),
    live("tls-replication", ValueFormat::Flag, "no", ConfigField::Flag(field!(replica.uses_tls)),
        "use TLS to the primary").needs_runtime()
        .long("Use TLS to the server that replicaof names."),
    live("replica-read-only", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(replica.is_read_only)),
        "refuse writes of clients on a replica").alias("slave-read-only")
        .long("Refuse writes of clients while this server is a replica."),
    live("replica-serve-stale-data", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(replica.serves_stale)),
        "let a replica without a link serve reads").alias("slave-serve-stale-data")
        .long("Let clients read while the link to the primary is down. They may read old values. \
               With 'no' they get MASTERDOWN."),
    live("replica-ignore-maxmemory", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(replica.ignores_maxmemory)),
        "let a replica evict nothing by itself").alias("slave-ignore-maxmemory")
        .long("While this server is a replica, ignore maxmemory. The primary decides which keys \
               are evicted. In a cluster or failover group it always does."),
    live("replica-announce-ip", ValueFormat::Text, "",
        ConfigField::Text(field!(replica.announced_ip)),
        "address of this replica for its primary and Sentinel").alias("slave-announce-ip")
        .long("The address that this replica announces to its primary, where Sentinel finds it. \
               \"\" is the address that the primary sees. A change applies to the next link."),
    live("replica-announce-port", ValueFormat::Integer(0, 65535), "0",
        ConfigField::U16(field!(replica.announced_port)),
        "port of this replica for its primary, 0 for 'port'").alias("slave-announce-port")
        .long("The port that this replica announces to its primary. 0 is 'port', or tls-port with \
               tls-replication. A change applies to the next link."),
    live("replica-priority", ValueFormat::Integer(0, I32), "100",
        ConfigField::U32(field!(replica.priority)),
        "rank for promotion by Sentinel, 0 for never").alias("slave-priority")
        .long("Redis Sentinel promotes the replica with the lowest value, but never one with 0. \
               Failover groups and clusters ignore it."),
    live("replica-announced", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(replica.is_announced)),
        "let Sentinel list this replica to clients")
        .long("With 'no', Sentinel leaves this replica out of SENTINEL REPLICAS. It may still \
               promote it."),
    live("repl-timeout", ValueFormat::Integer(1, I32), "60",
        ConfigField::U32(field!(replica.timeout_s)),
        "seconds without data after which a link is closed")
        .long("After how many seconds without data the link between a primary and its replica is \
               closed. Both sides use it. The replica then connects again."),
    live("repl-backlog-size", ValueFormat::Memory(1, MAX), "1mb",
        ConfigField::U64(field!(replica.backlog_bytes)),
        "size of the replication backlog")
        .long("How many bytes of the replication stream are kept in the backlog. A replica that \
               reconnects uses it for a partial resync. If it lags further, it needs a full sync. \
               With the default, older parts are kept on disk while an EagleDB replica is away."),
    live("repl-backlog-ttl", ValueFormat::Integer(0, MAX), "3600",
        ConfigField::U64(field!(replica.backlog_ttl_s)),
        "seconds without replicas until the backlog is freed")
        .long("How many seconds without any replica the backlog is kept. 0 keeps it."),
    live("repl-ping-replica-period", ValueFormat::Integer(1, I32), "10",
        ConfigField::U32(field!(replica.ping_period_s)),
        "seconds between PINGs to replicas").alias("repl-ping-slave-period")
        .long("How many seconds pass between PINGs to replicas."),
    live("replicas-know-field-expiry", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(replica.assumes_field_expiry)),
        "send expiring fields to replicas of unknown version")
        .long("Send hashes with expiring fields to replicas that do not report their version. \
               Redis 7.4 needs 'yes' for that. An older Redis loses all its data if it gets such a \
               hash in a full sync. Redis 8, Valkey 9 and EagleDB do not need this."),
    live("replicas-have-modules", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(replica.assumes_modules)),
        "send JSON and Bloom filters to replicas unchecked")
        .long("Trust that replicas have the modules for JSON, Bloom filters and search. With 'no', \
               this server connects to a replica and queries its modules before it sends such \
               data. A Redis without the module loses its data if it gets such a value in a full \
               sync."),
    live("min-replicas-to-write", ValueFormat::Integer(0, I32), "0",
        ConfigField::U32(field!(replica.min_replicas)),
        "replicas that must be connected for writes").alias("min-slaves-to-write")
        .long("How many replicas must be connected for clients to write. With fewer, writes get \
               NOREPLICAS. 0 turns this off."),
    live("min-replicas-max-lag", ValueFormat::Integer(0, I32), "10",
        ConfigField::U32(field!(replica.lag_max_s)),
        "seconds of lag until a replica does not count").alias("min-slaves-max-lag")
        .long("A replica that has sent no acknowledgement for more seconds than this does not \
               count for min-replicas-to-write. 0 always counts it."),
    fixed("load-snapshot", ValueFormat::Text, "", ConfigField::Text(field!(import.snapshot)),
        "snapshot to load into an empty folder")
        .long("The snapshot of Redis, Valkey or EagleDB to load if 'dir' has no pools yet. \"\" \
               loads the snapshot or the append-only files in 'dir', if there are any."),
    fixed("skip-unknown", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(import.skips_unknown)),
        "skip data of modules when loading")
        .long("Skip data of modules when data of another server is loaded, and log how much. \
               Otherwise such data stops the load."),
    fixed("appenddirname", ValueFormat::Text, "appendonlydir",
        ConfigField::Text(field!(import.aof_dir)),
        "folder of a Redis' append-only files to load")
        .long("The folder in 'dir' with append-only files of a Redis. A server without data loads \
               them, and its snapshots then replace them."),
    fixed("appendfilename", ValueFormat::Text, "appendonly.aof",
        ConfigField::Text(field!(import.aof_name)),
        "name of these append-only files")
        .long("The name of these append-only files."),
    live("aof-load-truncated", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(import.allows_truncated)),
        "load such files even if the last command is truncated")
        .long("Load append-only files even if the last command is truncated, and skip that \
               command."),
    live("aof-load-corrupt-tail-max-size", ValueFormat::Integer(0, i64::MAX), "0",
        ConfigField::U64(field!(import.corrupt_tail_bytes_max)),
        "bytes to drop from a corrupt end of such files")
        .long("Load the last append-only file up to its first corrupt command, if that drops at \
               most this many bytes."),
    live("script-undeclared-keys", ValueFormat::Flag, "yes",
        ConfigField::Flag(field!(script_undeclared_keys)),
        "let scripts use keys that they do not declare")
        .long("Let scripts use keys that are not among their KEYS. With 'no', such keys are an \
               error, and all scripts with different keys run in parallel."),
    live("script-keys-share-tag", ValueFormat::Flag, "no",
        ConfigField::Flag(field!(script_keys_share_tag)),
        "scripts whose keys have one tag lock only its shard")
        .long("If all KEYS of a script have the same hash tag, or the same match of 'together', \
               the script locks only their shard. Once it has written, a key without that tag is \
               an error. With 'no', a script that may use undeclared keys locks all shards."),
    live("busy-reply-threshold", ValueFormat::Integer(0, MAX), "5000",
        ConfigField::U64(field!(busy_reply_threshold_ms)),
        "milliseconds until a script is busy and can be killed").alias("lua-time-limit")
        .long("After how many milliseconds a script is busy. SCRIPT KILL can end it, and clients \
               that need its keys get BUSY."),
];
