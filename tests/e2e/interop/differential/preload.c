/* Preloaded into keepalived, so that it reads any configuration on any kernel.
 * Unless RUN_SCRIPTS is defined, keepalived runs none of its scripts. */

#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <netinet/in.h>
#include <linux/ip_vs.h>
#include <unistd.h>

/* keepalived exits if the kernel lacks IPVS. Without the netlink family, it falls back to the socket options below. */
int genl_ctrl_resolve(void *socket, const char *family) { return -1; }

static int is_ipvs(int level, int option) {
    return level == IPPROTO_IP && option >= IP_VS_BASE_CTL && option <= IP_VS_SO_SET_MAX;
}

int getsockopt(int socket, int level, int option, void *value, socklen_t *length) {
    if (!is_ipvs(level, option))
        return syscall(SYS_getsockopt, socket, level, option, value, length);
    memset(value, 0, *length);
    return 0;
}

int setsockopt(int socket, int level, int option, const void *value, socklen_t length) {
    return is_ipvs(level, option) ? 0 : syscall(SYS_setsockopt, socket, level, option, value, length);
}

#ifndef RUN_SCRIPTS
/* keepalived calls these only after a fork. */
int execve(const char *path, char *const arguments[], char *const environment[]) { _exit(0); }
int system(const char *command) { _exit(0); }
#endif
