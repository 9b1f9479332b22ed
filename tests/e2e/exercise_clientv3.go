// Exercises etcd's Go client in a loop against the comma-separated endpoints in the first argument.
//
// test_etcd_clients.py runs this program. It prints the round number after each round, panics on a
// wrong response, and exits when standard input closes. All of its keys start with "go/".
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/clientv3/mirror"
	"go.etcd.io/etcd/clientv3/namespace"
)

const timeout = 60 * time.Second

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func check(ok bool, label string, found ...interface{}) {
	if !ok {
		panic(fmt.Sprintf("%s: %v", label, found))
	}
}

func checkKeys(ctx context.Context, c *clientv3.Client) {
	first, err := c.Put(ctx, "k1", "1")
	must(err)
	put, err := c.Put(ctx, "k1", "2", clientv3.WithPrevKV())
	must(err)
	check(string(put.PrevKv.Value) == "1", "previous value", put)
	_, err = c.Put(ctx, "k2", "3")
	must(err)
	got, err := c.Get(ctx, "k", clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend))
	must(err)
	check(got.Count == 2 && string(got.Kvs[0].Key) == "k2", "descending range", got)
	past, err := c.Get(ctx, "k1", clientv3.WithRev(first.Header.Revision))
	must(err)
	check(string(past.Kvs[0].Value) == "1", "read at an old revision", past)
	txn, err := c.Txn(ctx).If(
		clientv3.Compare(clientv3.Value("k1"), "=", "2"), clientv3.Compare(clientv3.Version("k1"), "=", 2),
	).Then(clientv3.OpPut("k1", "4"), clientv3.OpGet("k1")).Else(clientv3.OpDelete("k1")).Commit()
	must(err)
	check(txn.Succeeded && string(txn.Responses[1].GetResponseRange().Kvs[0].Value) == "4", "transaction", txn)
	deleted, err := c.Delete(ctx, "k", clientv3.WithPrefix())
	must(err)
	check(deleted.Deleted == 2, "delete count", deleted)
}

func checkWatches(ctx context.Context, c *clientv3.Client) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	events := c.Watch(ctx, "w", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	created := <-events
	check(created.Created, "watch creation", created)
	for number := 0; number < 10; number++ {
		_, err := c.Put(ctx, "w", fmt.Sprint(number))
		must(err)
	}
	for number := 0; number < 10; {
		response := <-events
		must(response.Err())
		for _, event := range response.Events {
			check(string(event.Kv.Value) == fmt.Sprint(number), "event order", number, event)
			number++
		}
	}
	_, err := c.Delete(ctx, "w")
	must(err)
}

func checkLeases(ctx context.Context, c *clientv3.Client) {
	lease, err := c.Grant(ctx, 600)
	must(err)
	_, err = c.Put(ctx, "leased", "1", clientv3.WithLease(lease.ID))
	must(err)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	alive, err := c.KeepAlive(ctx, lease.ID)
	must(err)
	check((<-alive).TTL == 600, "keep-alive TTL")
	ttl, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	must(err)
	check(len(ttl.Keys) == 1, "attached keys", ttl)
	_, err = c.Revoke(ctx, lease.ID)
	must(err)
	got, err := c.Get(ctx, "leased")
	must(err)
	check(got.Count == 0, "key deleted on revoke", got)
}

func checkConcurrency(ctx context.Context, c *clientv3.Client) {
	session, err := concurrency.NewSession(c)
	must(err)
	defer session.Close()
	mutex := concurrency.NewMutex(session, "lock")
	must(mutex.Lock(ctx))
	owner, err := c.Txn(ctx).If(mutex.IsOwner()).Commit()
	must(err)
	check(owner.Succeeded, "lock owner", owner)
	must(mutex.Unlock(ctx))

	election := concurrency.NewElection(session, "election")
	must(election.Campaign(ctx, "me"))
	must(election.Proclaim(ctx, "still me"))
	leader, err := election.Leader(ctx)
	must(err)
	check(string(leader.Kvs[0].Value) == "still me", "election leader", leader)
	must(election.Resign(ctx))

	_, err = concurrency.NewSTM(c, func(stm concurrency.STM) error {
		stm.Put("copy", stm.Get("original")+"!")
		return nil
	})
	must(err)
	_, err = c.Delete(ctx, "copy")
	must(err)
}

func checkMaintenance(ctx context.Context, c *clientv3.Client) {
	members, err := c.MemberList(ctx)
	must(err)
	check(len(members.Members) == 3, "members", members)
	endpoint := c.Endpoints()[0]
	status, err := c.Status(ctx, endpoint)
	must(err)
	check(status.Version != "" && status.DbSize > 0, "status", status)
	_, err = c.HashKV(ctx, endpoint, 0)
	must(err)
	alarms, err := c.AlarmList(ctx)
	must(err)
	check(len(alarms.Alarms) == 0, "alarms", alarms)
	snapshot, err := c.Snapshot(ctx)
	must(err)
	size, err := io.Copy(io.Discard, snapshot)
	must(err)
	// A snapshot is a database whose size is a multiple of 512 bytes, followed by its 32-byte hash.
	check(size%512 == 32, "snapshot size with SHA-256 trailer", size)

	_, err = c.Put(ctx, "mirrored", "1")
	must(err)
	pages, errs := mirror.NewSyncer(c, "mirrored", 0).SyncBase(ctx)
	found := int64(0)
	for page := range pages {
		found += int64(len(page.Kvs))
	}
	must(<-errs)
	check(found == 1, "mirrored key count", found)
}

func main() {
	c, err := clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(os.Args[1], ","),
		DialTimeout:          timeout,
		DialKeepAliveTime:    time.Second,
		DialKeepAliveTimeout: timeout,
	})
	must(err)
	defer c.Close()
	c.KV = namespace.NewKV(c.KV, "go/")
	c.Watcher = namespace.NewWatcher(c.Watcher, "go/")
	c.Lease = namespace.NewLease(c.Lease, "go/")

	stdinClosed := make(chan struct{})
	go func() {
		_, _ = bufio.NewReader(os.Stdin).ReadString(0)
		close(stdinClosed)
	}()
	for round := 1; ; round++ {
		for _, step := range []func(context.Context, *clientv3.Client){checkKeys, checkWatches, checkLeases, checkConcurrency, checkMaintenance} {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			step(ctx, c)
			cancel()
		}
		fmt.Println(round)
		select {
		case <-stdinClosed:
			return
		default:
		}
	}
}
