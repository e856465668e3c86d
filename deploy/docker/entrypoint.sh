#!/bin/bash
# The entry point of the image. It accepts the arguments and variables of the Redis and Valkey
# images, and replaces itself with the server. See deploy/manual/containers.md.
#
# The image also installs this script as redis-server, valkey-server and eagle-node, so that the
# variables apply to a command that bypasses the entry point.
#
# No message quotes a value, which may be a password.
set -euo pipefail

script=$(readlink -f "${BASH_SOURCE[0]}")
server=${script%/*}/eagle-node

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
    if [[ ! ${name,,} =~ $secret ]]; then
      arguments+=("$flag")
      continue
    fi
    line=${flag#--}
    if [[ $flag == "$name="* ]]; then
      line=${name#--}
      append_quoted "${flag#*=}"
    fi
    while (($#)) && [[ $1 != --* ]]; do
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

report_overridden_password() {
  local line=requirepass
  append_quoted "$password"
  [[ $1 == "$line" ]] || warn "the flag --requirepass overrides $password_source"
}

if [[ ${0##*/} == "${script##*/}" ]]; then
  case ${1-} in
    redis-server | valkey-server | eagle-node) shift ;;
    redis-sentinel | valkey-sentinel) fail "this image has no Sentinel; use the image of Redis for it" ;;
    '' | check | cluster | doctor | generate | snapshot | topology) ;;
    *) if is_program "$1"; then exec "$@"; fi ;;
  esac
fi
case ${1-} in
  # These read no configuration.
  check | generate | snapshot | -h | --help | -v | --version) exec "$server" "$@" ;;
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
hide_passwords

# Typically a volume that another image has written, or a folder of the host.
if [[ ! -w . && $PWD == /data ]]; then
  warn "user $EUID cannot write to /data, which belongs to $(stat --format %u:%g .); run the" \
    "container as that user, or change the owner of the volume"
fi
exec "$server" "${arguments[@]}" "${last[@]}"
