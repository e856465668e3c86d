// Appends numbers to a list, until standard input ends.
//
// Arguments: `sentinel` and the ports of Sentinels, for go-redis, or `plain` and one port, for
// Redigo. Prints a line for each acknowledged number. At the end it reports what was lost, and
// fails if anything was.
package main

import (
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"

	redigo "github.com/gomodule/redigo/redis"
	"gopkg.in/redis.v5"
)

const database, key, timeout = 5, "ledger:go", 2 * time.Second

type client func(name string, args ...any) (any, error)

func sentinelClient(addresses []string) client {
	pool := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: "main", SentinelAddrs: addresses, DB: database, ReadTimeout: timeout,
	})
	return func(name string, args ...any) (any, error) {
		command := redis.NewCmd(append([]any{name}, args...)...)
		pool.Process(command)
		return command.Result()
	}
}

func plainClient(address string) client {
	pool := redigo.Pool{MaxIdle: 1, Dial: func() (redigo.Conn, error) {
		return redigo.Dial("tcp", address,
			redigo.DialDatabase(database), redigo.DialReadTimeout(timeout))
	}}
	return func(name string, args ...any) (any, error) {
		connection := pool.Get()
		defer connection.Close()
		return connection.Do(name, args...)
	}
}

func (call client) retrying(name string, args ...any) any {
	for {
		reply, err := call(name, args...)
		if err == nil {
			return reply
		}
		fmt.Fprintln(os.Stderr, err)
		time.Sleep(50 * time.Millisecond)
	}
}

func main() {
	var addresses []string
	for _, port := range os.Args[2:] {
		addresses = append(addresses, "127.0.0.1:"+port)
	}
	call := plainClient(addresses[0])
	if os.Args[1] == "sentinel" {
		call = sentinelClient(addresses)
	}
	var isDone atomic.Bool
	go func() {
		io.Copy(io.Discard, os.Stdin)
		isDone.Store(true)
	}()

	count, lost := 0, map[string]bool{}
	for ; !isDone.Load(); count++ {
		call.retrying("RPUSH", key, count)
		lost[fmt.Sprint(count)] = true
		fmt.Println("progress")
		time.Sleep(30 * time.Millisecond)
	}
	for _, entry := range call.retrying("LRANGE", key, 0, -1).([]any) {
		delete(lost, fmt.Sprintf("%s", entry))
	}
	fmt.Printf("lost %d of %d entries\n", len(lost), count)
	if len(lost) > 0 {
		os.Exit(1)
	}
}
