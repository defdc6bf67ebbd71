package chaos

import (
	"fmt"
	"math/rand/v2"
	"slices"

	"github.com/gabion-storage/gabion/nbd/client"
)

// cutPath parts a volume's primary from the server of a plain client. Unlike the other clients, that
// one never turns to another server, so its requests are answered only if the volume moves.
func (r *run) cutPath(random *rand.Rand) {
	v := r.create(fmt.Sprint("relayed", r.sessions.Add(1)), 3)
	v.disconnect()
	primary := r.node(r.show(v.name).Primary.Node)
	entry := pick(random, slices.DeleteFunc(slices.Clone(r.nodes), func(n *node) bool { return n == primary }))
	r.victim.Store(entry)
	r.Report("  between %s and the primary %s; the leader is %s", entry.Node, primary.Node, query[statusView](r, "status").Leader)
	v.connectPlainly(entry)

	r.Must(entry.rack.CutPath(primary.rack))
	v.during(random, func() { r.Pass(faultLasts) })
	r.Must(entry.rack.HealPath(primary.rack))
	v.verify()
	v.detach()
	r.remove("volume", "delete", v.name)
}

// connectPlainly attaches the volume anew, because no plain client fails over on an attachment that a
// device has used.
func (v *volume) connectPlainly(entry *node) {
	v.do("detach", v.name, "--node", "chaos")
	target, err := client.ParseURI(query[struct{ URI string }](v.run, "attach", v.name, "--node", "chaos").URI)
	v.Must(err)
	target.Address, target.TLS = fmt.Sprintf("%s:%d", entry.Host(), ports.NBD), v.Credentials()
	v.conn, err = client.Dial(v.Ctx, target, client.Config{Timeout: timeout})
	v.Must(err)
}
