// switch CONTROL NAMESPACE...: creates the TUN device "cable" in the network namespaces of machines 1 to N, prints a
// line, and forwards IPv4 packets between the devices until its input is closed. Not every kernel has netem.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <net/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

enum { PORTS = 16, BURST = 64, IP_HEADER = 20 };

// The file CONTROL, which switch.rs writes. Links are indexed by sender and receiver.
static const volatile struct {
    uint32_t delay_us[PORTS][PORTS];
    uint32_t is_cut[PORTS][PORTS];
    uint32_t is_off[PORTS];
    uint32_t address[PORTS];
} *control;

static struct packet {
    struct packet *next;
    int64_t due_us;
    size_t size;
    char data[];
} *head[PORTS][PORTS], *tail[PORTS][PORTS];

// Entry 0 is the standard input.
static struct pollfd ports[PORTS] = {{.events = POLLIN}};
static int machines;

static int64_t now_us(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t) time.tv_sec * 1000000 + time.tv_nsec / 1000;
}

static int create_device(const char *namespace)
{
    struct ifreq request = {.ifr_name = "cable", .ifr_flags = IFF_TUN | IFF_NO_PI};
    if (setns(open(namespace, O_RDONLY), CLONE_NEWNET))
        err(1, "could not enter %s", namespace);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request))
        err(1, "could not create a TUN device");
    return device;
}

static void receive(int from)
{
    static unsigned char buffer[65536];
    ssize_t size;
    for (int count = 0; count < BURST && (size = read(ports[from].fd, buffer, sizeof buffer)) > 0; count++) {
        if (size < IP_HEADER || buffer[0] >> 4 != 4)
            continue;
        // The header ends with the destination address.
        int to = machines;
        while (to && control->address[to] != buffer[IP_HEADER - 1])
            to--;
        if (!to || control->is_cut[from][to] || control->is_off[from] || control->is_off[to])
            continue;
        struct packet *packet = malloc(sizeof *packet + size);
        if (!packet)
            err(1, "could not queue a packet");
        *packet = (struct packet) {.due_us = now_us() + control->delay_us[from][to], .size = size};
        memcpy(packet->data, buffer, size);
        *(head[from][to] ? &tail[from][to]->next : &head[from][to]) = packet;
        tail[from][to] = packet;
    }
}

// Sends the packets that are due, and returns the time to wait, which is below one second.
static int64_t deliver(void)
{
    int64_t time = now_us(), next = time + 999999;
    for (int from = 1; from <= machines; from++)
        for (int to = 1; to <= machines; to++) {
            struct packet *packet;
            while ((packet = head[from][to]) && packet->due_us <= time) {
                // A device that is down drops the packet.
                (void) !write(ports[to].fd, packet->data, packet->size);
                head[from][to] = packet->next;
                free(packet);
            }
            if (packet && packet->due_us < next)
                next = packet->due_us;
        }
    time = now_us();
    return next > time ? next - time : 0;
}

int main(int count, char **arguments)
{
    control = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, open(arguments[1], O_RDONLY), 0);
    if (control == MAP_FAILED)
        err(1, "could not map %s", arguments[1]);
    machines = count - 2;
    for (int port = 1; port <= machines; port++)
        ports[port] = (struct pollfd) {.fd = create_device(arguments[port + 1]), .events = POLLIN};
    // Otherwise the switch would be a process of the last machine, and be killed with it.
    if (unshare(CLONE_NEWNET))
        err(1, "could not leave the namespace");
    // The latency must not depend on the load.
    setpriority(PRIO_PROCESS, 0, -15);
    prctl(PR_SET_TIMERSLACK, 1);
    (void) !write(STDOUT_FILENO, "\n", 1);
    while (!ports[0].revents) {
        ppoll(ports, machines + 1, &(struct timespec) {.tv_nsec = deliver() * 1000}, NULL);
        for (int port = 1; port <= machines; port++)
            if (ports[port].revents)
                receive(port);
    }
}
