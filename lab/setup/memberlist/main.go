// A node with HashiCorp's memberlist and its LAN settings, which tests control.
//
// It reads commands from standard input, and writes events to standard output, both as JSON with one object per line.
// memberlist's log goes to standard error. The program does not interpret payloads; the tests encode and decode them.
// It exits at the end of its input, without leaving the cluster.
package main

import (
	"encoding/base64"
	"encoding/json"
	"flag"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// The protocol versions that a stock Serf agent announces: lowest, highest and current.
const serfMin, serfMax, serfNow = 2, 5, 5

// Timeout for leaving, and for announcing a new meta.
const patience = 10 * time.Second

type command struct {
	Do      string `json:"do"`
	To      string `json:"to"`
	Payload []byte `json:"payload"`
}

type report struct {
	Event   string   `json:"event"`
	Node    string   `json:"node,omitempty"`
	Payload []byte   `json:"payload,omitempty"`
	Names   []string `json:"names,omitempty"`
	Count   int      `json:"count"`
	Error   string   `json:"error,omitempty"`
}

// reporter writes reports from any goroutine.
type reporter struct {
	mutex   sync.Mutex
	encoder *json.Encoder
}

func (r *reporter) tell(it report) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err := r.encoder.Encode(it); err != nil {
		log.Fatal(err)
	}
}

// node is the application on top of memberlist. It reports all events.
type node struct {
	*reporter
	list  *memberlist.Memberlist
	queue *memberlist.TransmitLimitedQueue
	mutex sync.Mutex
	meta  []byte
	state []byte
}

func (n *node) NodeMeta(int) []byte {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.meta
}

func (n *node) NotifyMsg(payload []byte)               { n.tell(report{Event: "message", Payload: payload}) }
func (n *node) GetBroadcasts(over, limit int) [][]byte { return n.queue.GetBroadcasts(over, limit) }
func (n *node) LocalState(bool) []byte                 { return n.state }
func (n *node) MergeRemoteState(state []byte, _ bool)  { n.tell(report{Event: "state", Payload: state}) }

func (n *node) NotifyJoin(other *memberlist.Node) {
	n.tell(report{Event: "join", Node: other.Name, Payload: other.Meta})
}

func (n *node) NotifyUpdate(other *memberlist.Node) {
	n.tell(report{Event: "update", Node: other.Name, Payload: other.Meta})
}

// NotifyLeave reports members that left or failed, because memberlist does not distinguish them.
func (n *node) NotifyLeave(other *memberlist.Node) { n.tell(report{Event: "gone", Node: other.Name}) }

// broadcast is a message for all members. It replaces no other message.
type broadcast []byte

func (b broadcast) Message() []byte                       { return b }
func (b broadcast) Invalidates(memberlist.Broadcast) bool { return false }
func (b broadcast) Finished()                             {}

func (n *node) follow(it command) {
	done := report{Event: "done", Node: it.To}
	var err error
	switch it.Do {
	case "join":
		done.Count, err = n.list.Join([]string{it.To})
	case "broadcast":
		n.queue.QueueBroadcast(broadcast(it.Payload))
	case "send": // on a stream
		err = n.list.SendReliable(n.find(it.To), it.Payload)
	case "meta":
		n.mutex.Lock()
		n.meta = it.Payload
		n.mutex.Unlock()
		err = n.list.UpdateNode(patience)
	case "members": // living and suspected members, and the health score, where 0 is healthy
		for _, other := range n.list.Members() {
			done.Names = append(done.Names, other.Name)
		}
		done.Count = n.list.GetHealthScore()
	case "leave":
		err = n.list.Leave(patience)
	default:
		log.Fatalf("unknown command %q", it.Do)
	}
	if err != nil {
		done.Error = err.Error()
	}
	n.tell(done)
}

func (n *node) find(name string) *memberlist.Node {
	for _, other := range n.list.Members() {
		if other.Name == name {
			return other
		}
	}
	log.Fatalf("no member %q", name)
	return nil
}

func main() {
	log.SetFlags(log.Ltime | log.Lmicroseconds)
	settings := memberlist.DefaultLANConfig()
	first := &node{reporter: &reporter{encoder: json.NewEncoder(os.Stdout)}}
	flag.StringVar(&settings.Name, "name", "", "unique in the cluster")
	flag.StringVar(&settings.BindAddr, "bind", "127.0.0.1", "address for packets and streams")
	flag.StringVar(&settings.Label, "label", "", "of the cluster")
	flag.BoolVar(&settings.EnableCompression, "compress", true, "what is sent")
	protocol := flag.Int("protocol", memberlist.ProtocolVersion2Compatible, "memberlist protocol to speak")
	serf := flag.Int("serf", serfNow, "Serf protocol to announce; 0 announces none")
	flag.Func("key", "to encrypt with, in base64", base64Into(&settings.SecretKey))
	flag.Func("meta", "of this node, in base64", base64Into(&first.meta))
	flag.Func("state", "to exchange, in base64", base64Into(&first.state))
	flag.Parse()
	settings.ProtocolVersion = uint8(*protocol)
	if *serf != 0 {
		settings.DelegateProtocolMin, settings.DelegateProtocolMax = serfMin, serfMax
		settings.DelegateProtocolVersion = uint8(*serf)
	}
	settings.Logger = log.Default()
	settings.Delegate, settings.Events = first, first
	first.run(settings)
}

func (n *node) run(settings *memberlist.Config) {
	members := func() int { return n.list.NumMembers() }
	n.queue = &memberlist.TransmitLimitedQueue{RetransmitMult: settings.RetransmitMult, NumNodes: members}
	var err error
	if n.list, err = memberlist.Create(settings); err != nil {
		log.Fatal(err)
	}
	n.tell(report{Event: "ready"})
	for input := json.NewDecoder(os.Stdin); ; {
		var it command
		if err := input.Decode(&it); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		n.follow(it)
	}
}

// base64Into reads bytes from a flag in base64.
func base64Into(target *[]byte) func(string) error {
	return func(text string) (err error) {
		*target, err = base64.StdEncoding.DecodeString(text)
		return err
	}
}
