package lab

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"
)

const (
	pgbenchClients  = 4
	pgbenchAccounts = 100000 // at scale 1
)

// pgbenchScript is pgbench's TPC-B transaction, which also stores its client and serial number.
// The client reports before it sends COMMIT, and again once the server has acknowledged it: debug()
// writes its argument to standard error at once, whereas pgbench buffers its transaction log. The
// pause leaves the emulator CPU time for the scenario.
const pgbenchScript = `\set serial :serial + 1
\set aid random(1, :accounts)
\set tid random(1, 10)
\set delta random(-5000, 5000)
BEGIN;
UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;
SELECT abalance FROM pgbench_accounts WHERE aid = :aid;
UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;
UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = 1;
INSERT INTO pgbench_history (tid, bid, aid, delta, mtime, client, serial)
  VALUES (:tid, 1, :aid, :delta, CURRENT_TIMESTAMP, :client_id, :serial);
\set sent debug(2 * :client_id)
COMMIT;
\set acknowledged debug(2 * :client_id + 1)
\set pause random(0, 600)
\sleep :pause ms
`

// Commits counts transactions per client. A client's n-th transaction has the serial number n.
type Commits [pgbenchClients]int

// Total is the sum over all clients.
func (c Commits) Total() (n int) {
	for _, count := range c {
		n += count
	}
	return n
}

// Pgbench is a running pgbench and its clients' record of their commits, which is not on a volume.
type Pgbench struct {
	t       *T
	proc    *Process
	output  *os.File
	partial []byte // the output's incomplete last line

	sent, acknowledged Commits
}

// InitPgbench creates pgbench's tables.
func (d *Database) InitPgbench() {
	d.run("pgbench", "--initialize", "--scale=1", "--no-vacuum")
	d.Query("ALTER TABLE pgbench_history ADD client int, ADD serial int, ADD PRIMARY KEY (client, serial)")
}

// Pgbench runs transactions until the server is killed.
func (d *Database) Pgbench() *Pgbench {
	const script = "/tmp/pgbench.sql"
	d.t.Check(os.WriteFile(script, []byte(pgbenchScript), 0o644), "pgbench's script")
	d.t.Cleanup(func() { _ = os.Remove(script) })
	b := &Pgbench{t: d.t}
	b.proc = d.t.Start(Spec{Name: "pgbench", Args: postgresql("pgbench", "--no-vacuum", "--protocol=prepared", "--file="+script,
		"--define=serial=0", fmt.Sprint("--define=accounts=", pgbenchAccounts), fmt.Sprint("--client=", pgbenchClients),
		fmt.Sprint("--random-seed=", d.t.Random().Uint32()), fmt.Sprint("--time=", int(d.t.Scenario.Limit().Seconds())))})
	var err error
	b.output, err = os.Open(b.proc.log)
	d.t.Check(err, "pgbench's output")
	d.t.Cleanup(func() { _ = b.output.Close() })
	return b
}

// Record returns how many commits the clients have sent so far, and how many of them the server has
// acknowledged.
func (b *Pgbench) Record() (sent, acknowledged Commits) {
	more, err := io.ReadAll(b.output)
	b.t.Check(err, "pgbench's output")
	text := append(b.partial, more...)
	complete := bytes.LastIndexByte(text, '\n') + 1
	b.partial = text[complete:]
	for _, l := range lines(string(text[:complete])) {
		var command, report uint
		if _, err := fmt.Sscanf(l, "debug(script=0,command=%d): int %d", &command, &report); err != nil {
			continue // one of pgbench's own messages
		}
		if client := report / 2; report%2 == 0 {
			b.sent[client]++
		} else {
			b.acknowledged[client]++
		}
	}
	return b.sent, b.acknowledged
}

// Steady waits until every client has committed twice more. A client ends on its first error, so
// this also shows that none had one.
func (b *Pgbench) Steady() {
	_, before := b.Record()
	b.t.Eventually(timeout, "every client of pgbench commits", func() bool {
		if !b.proc.Running() {
			b.t.Fatalf("pgbench ended: %v", b.proc.Err())
		}
		_, now := b.Record()
		for client := range now {
			if now[client] < before[client]+2 {
				return false
			}
		}
		return true
	})
}

// AwaitCommit returns at a moment when a client waits for the answer to its COMMIT.
func (b *Pgbench) AwaitCommit() {
	for began := time.Now(); time.Since(began) < timeout; b.t.Pause(time.Millisecond) {
		if sent, acknowledged := b.Record(); sent != acknowledged {
			return
		}
	}
	b.t.Fatalf("no commit was in flight within %v", timeout)
}

// During starts an action while a commit is in flight, and returns how many commits were
// acknowledged until the action returned. Every client must commit before and after it.
func (b *Pgbench) During(what string, action func()) (meanwhile int) {
	b.Steady()
	b.AwaitCommit()
	began, before := time.Now(), b.acknowledged.Total()
	action()
	_, after := b.Record()
	meanwhile = after.Total() - before
	b.t.Figure("%s: %.2f s, %d commits before and %d meanwhile", what, time.Since(began).Seconds(), before, meanwhile)
	b.Steady()
	return meanwhile
}

// Wait returns the final record, once the clients have lost their server.
func (b *Pgbench) Wait() (sent, acknowledged Commits) {
	b.t.Eventually(timeout, "pgbench ends", func() bool { return !b.proc.Running() })
	return b.Record()
}

// CheckPgbench fails the scenario unless the database has each client's transactions without a gap,
// at least and at most the given numbers of them, and balances that match them.
func (d *Database) CheckPgbench(least, most Commits) {
	var found Commits
	for _, row := range lines(d.Query("SELECT client, count(*), max(serial) FROM pgbench_history GROUP BY client")) {
		var client, count, last int
		_, err := fmt.Sscan(row, &client, &count, &last)
		d.t.Check(err, "the history of %s", d.name)
		if found[client] = count; count != last {
			d.t.Errorf("%s has only %d of client %d's first %d transactions", d.name, count, client, last)
		}
	}
	for client, count := range found {
		if count < least[client] {
			d.t.Errorf("%s has lost commits: it has %d of client %d, but %d were acknowledged", d.name, count, client, least[client])
		}
		if count > most[client] {
			d.t.Errorf("%s has %d commits of client %d, which had sent only %d", d.name, count, client, most[client])
		}
	}
	got := d.Query(`SELECT * FROM (SELECT sum(delta) FROM pgbench_history) h, (SELECT sum(bbalance) FROM pgbench_branches) b,
		(SELECT sum(tbalance) FROM pgbench_tellers) t, (SELECT sum(abalance), count(*) FROM pgbench_accounts) a`)
	sum, _, _ := strings.Cut(got, " ")
	if want := strings.Repeat(sum+" ", 4) + strconv.Itoa(pgbenchAccounts); got != want {
		d.t.Errorf("%s: the sums of history, branches, tellers and accounts, and the number of accounts, are %q; want %q", d.name, got, want)
	}
	d.t.Figure("%s has %d transactions, of at least %d and at most %d", d.name, found.Total(), least.Total(), most.Total())
}
