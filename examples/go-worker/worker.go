// A worker of a taskmq server, after docs/reference/protocol.md.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"net/http"
	"os"
	"reflect"
	"strings"
	"sync"
	"time"

	"github.com/gorilla/websocket"
)

// Handler runs a task. The context ends when the result is not wanted any more.
type Handler func(ctx context.Context, payload json.RawMessage) (result any, err error)

// ArgumentsHandler runs a task with any positional and keyword arguments, as a Python App can pass them.
type ArgumentsHandler func(ctx context.Context, args, kwargs json.RawMessage) (result any, err error)

// Delivery is a task in one epoch: what messages are about.
type Delivery struct {
	TaskID string `json:"task_id"`
	Epoch  int    `json:"epoch"`
}

type task struct {
	Delivery
	Handler   string
	Payload   json.RawMessage
	Args      json.RawMessage
	Kwargs    json.RawMessage
	ReserveMS int `json:"reserve_ms"`
	TimeoutMS int `json:"timeout_ms"`
	Run       *struct{ ID string }
}

type fields map[string]any

// answer has the fields of every message of a server.
type answer struct {
	Delivery
	Type, Code, Message, Reason string
	Ref                         int
	More                        bool
	Tasks                       []task
	Lost, Cancel, Released      []Delivery
	SessionID                   string `json:"session_id"`
	HeartbeatMS                 int    `json:"heartbeat_ms"`
	LeaseMS                     int    `json:"lease_ms"`
	RetryAfterMS                int    `json:"retry_after_ms"`
	Details                     struct {
		RetryAfterMS int `json:"retry_after_ms"`
	}
	sent time.Time
}

type request struct {
	sent   time.Time
	tasks  []task
	answer chan answer // closed without one if the connection is lost
}

type held struct {
	stop  context.CancelFunc
	until time.Time // the end of its lease; zero before it is started
}

// Worker takes tasks of a server.
type Worker struct {
	// WithArguments has further handlers by name. Set it before Run.
	WithArguments map[string]ArgumentsHandler

	url, token string
	queues     []string
	handlers   map[string]Handler
	places     chan struct{} // full when the worker is

	mutex     sync.Mutex // for all that follows
	socket    *websocket.Conn
	session   string
	heartbeat time.Duration
	renewAt   time.Time
	ref       int
	asked     map[int]*request
	held      map[Delivery]*held
	leaving   bool // it claims no more
	left      bool
}

// NewWorker makes a worker that holds up to capacity tasks.
func NewWorker(url, token string, queues []string, handlers map[string]Handler, capacity int) *Worker {
	return &Worker{
		url: "ws" + strings.TrimPrefix(url, "http") + "/v1/workers/connect", token: token, queues: queues,
		handlers: handlers, places: make(chan struct{}, capacity), asked: map[int]*request{}, held: map[Delivery]*held{},
	}
}

// Run works until Drain is done. An error says that coming back is no use.
func (w *Worker) Run() error {
	go w.claim()
	go w.watch()
	for pause := 500 * time.Millisecond; ; pause *= 2 {
		began := time.Now()
		err := w.connect()
		w.mutex.Lock()
		left := w.left
		w.mutex.Unlock()
		if left {
			return nil
		}
		if final(err) {
			return err
		}
		if time.Since(began) > time.Minute {
			pause = 500 * time.Millisecond
		} else if pause > 10*time.Second {
			pause = 10 * time.Second
		}
		time.Sleep(time.Duration(rand.Float64() * float64(pause)))
	}
}

// Drain takes nothing more, lets finish what runs, and leaves.
func (w *Worker) Drain() {
	w.mutex.Lock()
	w.leaving = true
	w.mutex.Unlock()
	for {
		if _, answered := w.ask(fields{"type": "drain"}); answered {
			break
		}
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.left = true
	if w.socket != nil {
		bye := websocket.FormatCloseMessage(websocket.CloseNormalClosure, "")
		w.socket.WriteControl(websocket.CloseMessage, bye, time.Now().Add(time.Second))
	}
}

// ── the connection ──

var errRefused = errors.New("the server refuses the token")

func final(err error) bool {
	var closed *websocket.CloseError
	if !errors.As(err, &closed) {
		return errors.Is(err, errRefused)
	}
	switch closed.Code {
	case 1000, 1002, 1003, 1007, 4001:
		return true
	}
	switch closed.Text {
	case "UNAUTHENTICATED", "PERMISSION_DENIED", "UNSUPPORTED_PROTOCOL":
		return true
	}
	return false
}

// connect is one connection, to its end.
func (w *Worker) connect() error {
	dialer := websocket.Dialer{Subprotocols: []string{"taskmq.worker.v1"}, HandshakeTimeout: 10 * time.Second}
	socket, response, err := dialer.Dial(w.url, http.Header{"Authorization": {"Bearer " + w.token}})
	if err != nil {
		if response != nil && (response.StatusCode == 401 || response.StatusCode == 403) {
			return errRefused
		}
		return err
	}
	defer w.lost(socket)
	if err := socket.WriteJSON(w.hello()); err != nil {
		return err
	}
	for {
		socket.SetReadDeadline(time.Now().Add(25 * time.Second)) // renewals are answered more often
		var heard answer
		if err := socket.ReadJSON(&heard); err != nil {
			return err
		}
		w.hear(socket, heard)
	}
}

func (w *Worker) lost(socket *websocket.Conn) {
	socket.Close()
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.socket = nil
	for ref, asked := range w.asked {
		close(asked.answer)
		delete(w.asked, ref)
	}
}

func (w *Worker) hello() fields {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	capabilities := []fields{}
	for handler := range w.handlers {
		capabilities = append(capabilities, fields{"handler": handler})
	}
	for handler := range w.WithArguments {
		capabilities = append(capabilities, fields{"handler": handler, "arguments": true})
	}
	hello := fields{
		"type": "hello", "protocol": 1, "worker_id": fmt.Sprintf("go-%d", os.Getpid()), "capabilities": capabilities,
		"capacity": cap(w.places), "resource_keys": true,
	}
	if w.session != "" {
		hello["resume"] = fields{"session_id": w.session, "deliveries": w.deliveries()}
	}
	return hello
}

func (w *Worker) deliveries() []Delivery {
	found := []Delivery{}
	for delivery := range w.held {
		found = append(found, delivery)
	}
	return found
}

func (w *Worker) hear(socket *websocket.Conn, heard answer) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if heard.Type == "error" {
		log.Printf("%s: %s", heard.Code, heard.Message)
	}
	asked := w.asked[heard.Ref]
	switch {
	case heard.Type == "welcome":
		w.socket, w.session, w.ref, w.renewAt = socket, heard.SessionID, 0, time.Now()
		w.heartbeat = time.Duration(heard.HeartbeatMS) * time.Millisecond
		w.lose(heard.Lost)
	case heard.Type == "cancel":
		w.stop([]Delivery{heard.Delivery})
	case asked != nil && heard.Type != "draining":
		asked.tasks = append(asked.tasks, heard.Tasks...)
		if !heard.More {
			delete(w.asked, heard.Ref)
			heard.Tasks, heard.sent = asked.tasks, asked.sent
			asked.answer <- heard
		}
	}
}

// ask gets the answer to a request, or false if the connection is lost before.
func (w *Worker) ask(message fields) (answer, bool) {
	w.mutex.Lock()
	for w.socket == nil {
		w.mutex.Unlock()
		time.Sleep(20 * time.Millisecond)
		w.mutex.Lock()
	}
	w.ref++
	asked := &request{sent: time.Now(), answer: make(chan answer, 1)}
	w.asked[w.ref] = asked
	said := fields{"ref": w.ref}
	for name, value := range message {
		said[name] = value
	}
	if err := w.socket.WriteJSON(said); err != nil {
		w.socket.Close() // its reader sees to the rest
	}
	w.mutex.Unlock()
	heard, answered := <-asked.answer
	return heard, answered
}

// ── tasks ──

func (w *Worker) claim() {
	for {
		n := 1
		w.places <- struct{}{}
		for more := true; more && n < 100; {
			select {
			case w.places <- struct{}{}:
				n++
			default:
				more = false
			}
		}
		w.mutex.Lock()
		leaving := w.leaving
		w.mutex.Unlock()
		if leaving {
			return
		}
		heard, _ := w.ask(fields{"type": "claim", "queues": w.queues, "n": n})
		runs := map[string]chan struct{}{} // of an ordered partition: each waits for the one before it
		for _, each := range heard.Tasks {
			var before chan struct{}
			done := make(chan struct{})
			if each.Run != nil {
				before, runs[each.Run.ID] = runs[each.Run.ID], done
			}
			go w.work(each, before, done)
		}
		for ; n > len(heard.Tasks); n-- {
			<-w.places
		}
		if heard.Type == "error" || heard.Reason == "draining" {
			heard.RetryAfterMS = 1000
		}
		time.Sleep(time.Duration(heard.RetryAfterMS) * time.Millisecond)
	}
}

func (w *Worker) work(task task, before <-chan struct{}, done chan<- struct{}) {
	ctx, stop := context.WithCancel(context.Background())
	defer func() {
		stop()
		w.mutex.Lock()
		delete(w.held, task.Delivery)
		w.mutex.Unlock()
		close(done)
		<-w.places
	}()
	w.mutex.Lock()
	w.held[task.Delivery] = &held{stop: stop}
	w.renewWithin(task.ReserveMS)
	w.mutex.Unlock()
	if before != nil {
		<-before
	}
	if started := w.say(task.Delivery, fields{"type": "start"}); started.Type != "started" {
		return
	} else {
		w.extend([]Delivery{task.Delivery}, started, true)
	}
	finished := w.say(task.Delivery, w.handle(ctx, task))
	if finished.Code == "PAYLOAD_TOO_LARGE" || finished.Code == "INVALID_ARGUMENT" {
		fault := fields{"type": finished.Code, "message": finished.Message}
		w.say(task.Delivery, fields{"type": "finish", "outcome": "dead", "error": fault})
	}
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.lose(finished.Released)
}

func (w *Worker) handle(ctx context.Context, task task) fields {
	if task.TimeoutMS > 0 {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeout(ctx, time.Duration(task.TimeoutMS)*time.Millisecond)
		defer stop()
	}
	var result any
	var err error
	if handler, takesArguments := w.WithArguments[task.Handler]; takesArguments {
		result, err = handler(ctx, task.Args, task.Kwargs)
	} else {
		result, err = w.handlers[task.Handler](ctx, task.Payload)
	}
	var data json.RawMessage
	if err == nil {
		data, err = json.Marshal(result)
	}
	if len(data) > 900_000 {
		err = errors.New("the result is too large")
	}
	if err == nil {
		return fields{"type": "finish", "outcome": "success", "result": data}
	}
	kind := reflect.Indirect(reflect.ValueOf(err)).Type().Name()
	return fields{"type": "finish", "outcome": "retry", "error": fields{"type": kind, "message": err.Error()}}
}

// say repeats a message about a delivery until it is answered; the answer is empty if the delivery is lost.
func (w *Worker) say(delivery Delivery, message fields) answer {
	message["task_id"], message["epoch"] = delivery.TaskID, delivery.Epoch
	for {
		w.mutex.Lock()
		_, still := w.held[delivery]
		w.mutex.Unlock()
		if !still {
			return answer{}
		}
		heard, answered := w.ask(message)
		switch heard.Code {
		case "UNAVAILABLE", "TIMEOUT", "RATE_LIMITED", "QUOTA_EXCEEDED":
			time.Sleep(time.Duration(heard.Details.RetryAfterMS+100) * time.Millisecond)
		default:
			if answered {
				return heard
			}
		}
	}
}

// stop and lose are called with the mutex.
func (w *Worker) stop(deliveries []Delivery) {
	for _, delivery := range deliveries {
		if held := w.held[delivery]; held != nil {
			held.stop()
		}
	}
}

func (w *Worker) lose(deliveries []Delivery) {
	w.stop(deliveries)
	for _, delivery := range deliveries {
		delete(w.held, delivery)
	}
}

// ── leases ──

// renewWithin is called with the mutex.
func (w *Worker) renewWithin(leaseMS int) {
	most := time.Duration(leaseMS) * time.Millisecond / 3
	if most > w.heartbeat {
		most = w.heartbeat
	}
	if at := time.Now().Add(time.Duration((0.8 + 0.2*rand.Float64()) * float64(most))); at.Before(w.renewAt) {
		w.renewAt = at
	}
}

// extend gives what is started, or was just now, the lease of an answer, which counts from its question.
func (w *Worker) extend(deliveries []Delivery, granted answer, started bool) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	until := granted.sent.Add(time.Duration(granted.LeaseMS) * time.Millisecond)
	for _, delivery := range deliveries {
		if held := w.held[delivery]; held != nil && (started || !held.until.IsZero()) && until.After(held.until) {
			held.until = until
		}
	}
	w.renewWithin(granted.LeaseMS)
}

// watch renews in time, and gives up what could not be renewed.
func (w *Worker) watch() {
	for range time.Tick(100 * time.Millisecond) {
		now := time.Now()
		w.mutex.Lock()
		for delivery, held := range w.held {
			if !held.until.IsZero() && held.until.Before(now) {
				w.lose([]Delivery{delivery})
			}
		}
		due := w.socket != nil && !now.Before(w.renewAt)
		deliveries := w.deliveries()
		if due {
			w.renewAt = now.Add(w.heartbeat)
		}
		w.mutex.Unlock()
		if due {
			go w.renew(deliveries)
		}
	}
}

func (w *Worker) renew(deliveries []Delivery) {
	heard, _ := w.ask(fields{"type": "renew", "items": deliveries})
	if heard.Type != "renewed" {
		return
	}
	w.extend(deliveries, heard, false)
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.lose(heard.Lost)
	w.stop(heard.Cancel)
}
