#!/bin/bash
# The entry point of the image. It accepts the arguments and variables of the Redis and Valkey
# images, drops root, and replaces itself with the server. See deploy/manual/containers.md.
#
# The image also installs this script as redis-server, valkey-server and eagle-node, so that the
# variables apply to a command that bypasses the entry point.
#
# No message quotes a value, which may be a password.
set -euo pipefail

script=$(readlink -f "${BASH_SOURCE[0]}")
server=${script%/*}/eagle-node
# The user eagledb of the Dockerfile.
default_user=10001
declare -A settings=([dir]=. [port]=6379 [bind]='*' [admin-port]=9121 [admin-bind]='*'
  [unixsocket]='' [requirepass]='' [tls-port]=0 [tls-cert-file]='' [tls-key-file]='')

warn() { printf 'eagledb: warning: %s\n' "$*" >&2; }
fail() { printf 'eagledb: error: %s\n' "$*" >&2; exit 1; }

# Whether an argument names a program, and not a configuration file. The mode of a file does not
# decide that: on mounts from Windows, every file is executable.
is_program() {
  local magic
  case $1 in
    -* | *.conf) return 1 ;;
    */*)
      [[ -f $1 && -x $1 ]] || return 1
      LC_ALL=C IFS= read -r -n 4 magic <"$1" || true
      [[ $magic == '#!'* || $magic == $'\x7fELF' ]]
      ;;
    *) [[ ! -f $1 ]] && type -P -- "$1" >/dev/null ;;
  esac
}

# Sets `password` from the variables, and `password_source` to the name of one that has it.
read_password() {
  local name value
  password='' password_source=''
  for name in {REDIS,VALKEY}_PASSWORD{,_FILE}; do
    value=${!name-}
    [[ -n $value ]] || continue
    if [[ $name == *_FILE ]]; then
      [[ -r $value && ! -d $value ]] || fail "$name: user $EUID cannot read that file"
      value=$(<"$value")
      value=${value%$'\r'}
      [[ -n $value ]] || fail "$name: that file is empty"
    fi
    [[ -z $password || $password == "$value" ]] ||
      fail "$password_source and $name give different passwords; set only one of them"
    password=$value password_source=$name
  done
}

apply_password() {
  local name
  read_password
  if [[ -z $password ]]; then
    for name in {REDIS,VALKEY}_PASSWORD{,_FILE}; do
      [[ ! -v $name ]] || warn "$name is empty, so it sets no password"
    done
  elif [[ -z ${EAGLE_CONF_REQUIREPASS-} ]]; then
    export EAGLE_CONF_REQUIREPASS=$password
  elif [[ $EAGLE_CONF_REQUIREPASS != "$password" ]]; then
    warn "EAGLE_CONF_REQUIREPASS overrides $password_source"
  fi
}

# Whether a variable that is not supported would restrict access in another image.
restricts_access() {
  local name=${1^^} value=${!1}
  case ${value,,} in
    '') return 1 ;;
    no | false | off | 0) [[ $name == *ALLOW* || $name == *NOPASS* ]] ;;
    *) [[ $name != *ALLOW* && $name =~ PASS|PWD|AUTH|SECRET|ACL|TLS|SSL|DISABLE_COMM|BIND|PROTECT ]] ;;
  esac
}

# Names each variable of Redis or Valkey that has no effect here. If one would restrict access,
# the server must not be open instead, so protected mode is turned on.
report_unsupported_variables() {
  local name
  for name in "${!REDIS@}" "${!VALKEY@}" "${!ALLOW_EMPTY_PASSWORD@}"; do
    [[ $name =~ ^(REDIS|VALKEY)(_PASSWORD|_PASSWORD_FILE|_ARGS|_EXTRA_FLAGS|CLI_.*)$ ]] && continue
    # Kubernetes sets these for each service whose name begins with redis or valkey.
    [[ ${!name} == tcp://* || $name =~ _SERVICE_(HOST|PORT)|_PORT_[0-9]+_TCP ]] && continue
    if restricts_access "$name"; then
      export EAGLE_CONF_DEFAULT_PROTECTED_MODE=yes
      warn "$name is not supported; use a directive in REDIS_ARGS instead. It may be meant to" \
        "restrict access, so protected-mode defaults to yes: other hosts need a password"
    elif [[ $name != ALLOW_EMPTY_PASSWORD ]]; then
      warn "$name is not supported, and has no effect; use a directive in REDIS_ARGS instead"
    fi
  done
}

# Appends the flags in the variable of this name to `arguments`. White space separates words. A
# quote is special only at the start of a value, and nothing is expanded.
append_flags() {
  local name=$1 text=${!1-} words=() word LC_ALL=C
  local prefix='^(--[[:alnum:]_.-]+=)?' end='([[:space:]]+|$)'
  local single="$prefix'([^']*)'$end" double=$prefix'"(([^"\]|\\.)*)"'$end
  local unbalanced="${prefix}[\"']" plain="^([^[:space:]]+)$end"
  text=${text#"${text%%[![:space:]]*}"}
  while [[ -n $text ]]; do
    if [[ $text =~ $single ]]; then
      word=${BASH_REMATCH[1]}${BASH_REMATCH[2]}
    elif [[ $text =~ $double ]]; then
      word=${BASH_REMATCH[1]}
      append_unescaped "${BASH_REMATCH[2]}"
    elif [[ ! $text =~ $unbalanced && $text =~ $plain ]]; then
      word=${BASH_REMATCH[1]}
    else
      fail "$name: unbalanced quotes; close each quote, with a space after it"
    fi
    text=${text:${#BASH_REMATCH[0]}}
    words+=("$word")
  done
  [[ ${words[0]---} == --* ]] || fail "$name must begin with a flag, as in '--maxmemory 1gb'"
  arguments+=("${words[@]}")
}

# Appends the text between double quotes to `word`. Only \" and \\ are escapes.
append_unescaped() {
  local at
  for ((at = 0; at < ${#1}; at++)); do
    case ${1:at:2} in \\\" | \\\\) at=$((at + 1)) ;; esac
    word+=${1:at:1}
  done
}

# Appends a value to `line`, in the syntax of the configuration file.
append_quoted() {
  local at byte LC_ALL=C
  line+=' "'
  for ((at = 0; at < ${#1}; at++)); do
    printf -v byte '\\x%02x' "'${1:at:1}"
    line+=$byte
  done
  line+='"'
}

# Replaces each flag that holds a password by an `include` of a pipe with the same directive. That
# keeps the order of the settings, and `ps` does not show the password.
hide_passwords() {
  local secret='^--(requirepass|masterauth|primaryauth|cluster-secret|user|tls-.*-pass)$'
  local flag name line pipe
  set -- "${arguments[@]}"
  arguments=()
  while (($#)); do
    flag=$1 name=${1%%[= ]*}
    shift
    if [[ ! ${name,,} =~ $secret ]] || is_login "$flag" "$@"; then
      arguments+=("$flag")
      continue
    fi
    line=${flag#--}
    if [[ $flag == "$name="* ]]; then
      line=${name#--}
      append_quoted "${flag#*=}"
    fi
    while (($#)) && [[ $1 != --* ]]; do
      # After the first value, these are the options with which a tool names its server.
      [[ $line != *' '* || $1 != -[hpsua] ]] || break
      append_quoted "$1"
      shift
    done
    if [[ -n $password && ${name,,} == --requirepass ]]; then
      report_overridden_password "$line"
    fi
    exec {pipe}<<<"$line"
    arguments+=(--include "/dev/fd/$pipe")
  done
}

# Whether the words begin with a tool's `--user NAME`, which has no rules, unlike the directive.
is_login() {
  [[ ${arguments[0]-} =~ ^(cluster|upgrade)$ && $1 =~ ^--user(=|$) ]] || return 1
  [[ $1 == *=* ]] || shift
  [[ ${2---} =~ ^(--.*|-[hpsua]|[[:xdigit:]]{40})$ || -f $2 ]]
}

report_overridden_password() {
  local line=requirepass
  append_quoted "$password"
  [[ $1 == "$line" ]] || warn "the flag --requirepass overrides $password_source"
}

# Notes the value of a directive, if `settings` has it. Errors are left to the server.
note_setting() {
  local name=${1,,} depth=${3-0} line
  # The server reads a pipe, which can be read only once. The depth ends a cycle of includes.
  if [[ $name == include && -f $2 && -r $2 ]] && ((depth < 4)); then
    while IFS= read -r line || [[ -n $line ]]; do
      [[ $line == '#'* ]] || note_line "$line" $((depth + 1))
    done <"$2"
  elif [[ -n $name && -n ${settings[$name]+known} ]]; then
    settings[$name]=$2
  fi
}

# Notes the first value of a line in the syntax of the configuration file.
note_line() {
  local pattern="^[[:space:]]*([[:alpha:]-]+)[[:space:]]+(\"([^\"]*)\"|'([^']*)'|([^[:space:]]+))"
  [[ $1 =~ $pattern ]] || return 0
  note_setting "${BASH_REMATCH[1]}" "${BASH_REMATCH[3]}${BASH_REMATCH[4]}${BASH_REMATCH[5]}" "${2-0}"
}

note_variables() {
  local name variable
  for name in "${!settings[@]}"; do
    variable=$1${name^^} variable=${variable//-/_}
    [[ ! -v $variable ]] || settings[$name]=${!variable}
  done
}

# Fills `settings` from the sources that the server reads, in its order.
read_settings() {
  local flag
  set -- "${arguments[@]}"
  note_variables EAGLE_CONF_DEFAULT_
  while (($#)) && [[ $1 != --* || $1 == --json ]]; do
    note_setting include "$1"
    shift
  done
  note_variables EAGLE_CONF_
  while (($#)); do
    flag=$1
    shift
    if [[ $flag =~ ^--([^=\ ]+)=(.*) ]]; then
      note_setting "${BASH_REMATCH[1]}" "${BASH_REMATCH[2]}"
    elif [[ $flag == --*' '* ]]; then
      note_line "${flag#--}"
    elif [[ $flag == --* ]]; then
      note_setting "${flag#--}" "${1-}"
    fi
  done
}

# Prints an address at which this container reaches the first listener of a `bind` directive.
local_address() {
  local address=${1%% *}
  case ${address#-} in
    '*' | 0.0.0.0 | '') echo 127.0.0.1 ;;
    '::*' | ::) echo ::1 ;;
    *) echo "${address#-}" ;;
  esac
}

# Tells health-check.sh where the server listens. /dev/shm is writable in a read-only container.
save_health_target() {
  local file=/dev/shm/eagledb-health-$HOSTNAME host target=(ping "${settings[requirepass]}")
  host=$(local_address "${settings[bind]}")
  if [[ ${settings[admin-port]} != 0 ]]; then
    host=$(local_address "${settings[admin-bind]}")
    [[ $host != *:* ]] || host=[$host]
    target=(http "$host:${settings[admin-port]}")
  elif [[ ${settings[port]} != 0 ]]; then
    target+=(-h "$host" -p "${settings[port]}")
  elif [[ -n ${settings[unixsocket]} ]]; then
    target+=(-s "${settings[unixsocket]}")
  else
    # The certificate need not name a local address.
    target+=(-h "$host" -p "${settings[tls-port]}" --tls --insecure)
    target+=(--cert "${settings[tls-cert-file]}" --key "${settings[tls-key-file]}")
  fi
  (umask 077 && set -C && rm -f "$file" && printf '%s\0' "${target[@]}" >"$file") 2>/dev/null ||
    warn "cannot write to /dev/shm, so the health check assumes the default admin port"
}

# Gives the data folder, its files and the server's subfolders to an owner. Other subfolders may
# belong to other programs. Errors show later, because a read-only mount is usually harmless.
take_over_folder() {
  # find refuses -execdir if PATH has a relative folder.
  local owner=$1 folder=$2 PATH=/usr/bin:/bin
  [[ $folder != / ]] || return 0
  local change=(! -uid "${owner%:*}" -execdir chown --no-dereference "$owner" {} +)
  # Folders come after their contents, which root may lack the capability to reach afterwards.
  find "$folder"/{appendonlydir,snapshots,backup-spool} -xdev -depth "${change[@]}" || true
  find "$folder" -maxdepth 1 -type f "${change[@]}" || true
  find "$folder" -maxdepth 0 ! -perm -o+w "${change[@]}" || true
} 2>/dev/null

# Sets `user` to the owner of the data folder, unless that is root, and `as_user` to the command
# that runs a program as that user. The volume then still suits the image that wrote it.
drop_root() {
  local folder=$1 owner last_owner uid gid group groups capabilities
  owner=$(stat --format %u:%g "$folder" 2>/dev/null) || owner=0:0
  # The user of the last server may also own certificates, or pools in other folders.
  last_owner=$(stat --format %u:%g "$folder/eagle.lock" 2>/dev/null) || last_owner=0:0
  [[ $last_owner == 0:* ]] || owner=$last_owner
  uid=${owner%:*} gid=${owner#*:}
  ((uid != 0)) || uid=$default_user
  ((gid != 0)) || gid=$uid
  groups=$gid
  for group in "${GROUPS[@]}"; do ((group == 0)) || groups+=,$group; done
  capabilities=0x$(sed -n 's/^CapEff:\s*//p' "/proc/$$/status")
  # The bits of CAP_SETGID and CAP_SETUID.
  if (((capabilities & 0xc0) != 0xc0)); then
    warn "the server runs as root, because the container may not change its user; start it with" \
      "--user $uid:$gid"
    return
  fi
  user=$uid as_user=(setpriv --reuid "$uid" --regid "$gid" --groups "$groups" --no-new-privs)
  "${as_user[@]}" true || fail "cannot become user $uid; pass --user, or set SKIP_DROP_PRIVS=1"
  [[ -n ${SKIP_FIX_PERMS-} ]] || take_over_folder "$uid:$gid" "$folder"
  # Pipes belong to root, and the server opens some by name: /dev/stdout, and those with passwords.
  # Other users cannot reach them, because /proc guards the descriptors of a process.
  find "/proc/$$/fd" -lname 'pipe:*' -exec chmod a+rw {} + 2>/dev/null || true
}

called_as=${0##*/}
if [[ $called_as == "${script##*/}" ]]; then
  case ${1-} in
    redis-server | valkey-server | eagle-node) called_as=$1 && shift ;;
    redis-sentinel | valkey-sentinel) fail "this image has no Sentinel; use the image of Redis for it" ;;
    '' | backup | check | cluster | doctor | generate | snapshot | topology | upgrade) ;;
    *) if is_program "$1"; then exec "$@"; fi ;;
  esac
fi
case ${1-} in
  # These read no configuration.
  backup | check | generate | snapshot | -h | --help) exec "$server" "$@" ;;
  -v | --version) exec -a "$called_as" "$server" "$@" ;;
  help | version) [[ -f $1 ]] || exec "$server" "$@" ;;
esac

apply_password
report_unsupported_variables

# A last argument `-` reads the configuration from standard input, and must stay last.
arguments=("$@") last=()
if (($# > 1)) && [[ ${!#} == - ]]; then
  unset 'arguments[-1]'
  last=(-)
fi
for name in {REDIS,VALKEY}_{ARGS,EXTRA_FLAGS}; do append_flags "$name"; done
read_settings
hide_passwords
if [[ ${1-} =~ ^(cluster|doctor|topology|upgrade)$ ]]; then SKIP_FIX_PERMS=1; else save_health_target; fi

folder=$(realpath --canonicalize-missing -- "${settings[dir]:-.}")
user=$EUID as_user=()
if ((EUID == 0)) && [[ -z ${SKIP_DROP_PRIVS-} ]]; then drop_root "$folder"; fi
if [[ -d $folder ]] && ! "${as_user[@]}" test -w "$folder"; then
  warn "user $user cannot write to $folder, which belongs to $(stat --format %u:%g "$folder"); to" \
    "keep data there, mount a writable volume, and run the container as its owner"
fi
exec "${as_user[@]}" "$server" "${arguments[@]}" "${last[@]}"
