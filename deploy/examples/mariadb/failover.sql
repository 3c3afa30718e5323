-- Each server keeps its own highest token, so nothing here is replicated.
SET sql_log_bin = OFF;

CREATE DATABASE failover;
CREATE TABLE failover.fence (highest_token BIGINT UNSIGNED NOT NULL) ENGINE = InnoDB;
INSERT INTO failover.fence VALUES (0);

DELIMITER //

-- Records the token and sets read_only. Fails with SQLSTATE 45000 if this server has received a higher token.
-- An equal token is accepted, because a restarted hamesh repeats its script with the same token.
CREATE PROCEDURE failover.set_read_only(token BIGINT UNSIGNED, enabled BOOLEAN)
BEGIN
    DECLARE message TEXT;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION
    BEGIN
        DO RELEASE_LOCK('failover');
        RESIGNAL;
    END;

    -- The comparison and the change must be one step. SET GLOBAL is not transactional, so this takes a named lock.
    IF GET_LOCK('failover', 60) IS NOT TRUE THEN
        SIGNAL SQLSTATE 'HY000' SET MESSAGE_TEXT = 'timed out waiting for the failover lock';
    END IF;
    IF (token >= (SELECT highest_token FROM failover.fence)) IS NOT TRUE THEN
        SELECT CONCAT('stale fencing token ', IFNULL(token, 'NULL'), ', highest is ', highest_token)
            INTO message FROM failover.fence;
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = message;
    END IF;
    SET sql_log_bin = OFF;
    UPDATE failover.fence SET highest_token = token;
    SET GLOBAL read_only = enabled;
    DO RELEASE_LOCK('failover');
END//

DELIMITER ;
